"""The use of ``prometheus_client``'s internals."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any


def rename_process(value_class: Any, get_name: Callable[[], str]) -> None:
    """Change the process identifier of the multiprocess metrics that already exist, if that is possible."""
    with suppress(AttributeError, ValueError):
        check = value_class._MmapedValue__check_for_pid_change
        check.__closure__[check.__code__.co_freevars.index("process_identifier")].cell_contents = get_name
