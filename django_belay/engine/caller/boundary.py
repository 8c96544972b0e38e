"""The boundary between ``ctx`` and the code that runs jobs. Whatever creates a ``ctx`` has loaded that code."""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from django_belay.utils.boundary import Boundary

__all__ = ["durable"]


def _load() -> ModuleType:
    from django_belay.engine.durable import operations

    return operations


if TYPE_CHECKING:
    from django_belay.engine.durable import operations as durable
else:
    durable = Boundary(_load)
