"""Starting and stopping processes."""

from __future__ import annotations

from collections.abc import Callable

CAN_FORK = False


def register_at_fork(**hooks: Callable[[], object]) -> None:
    pass
