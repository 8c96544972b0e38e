"""The uses of ``pdb``'s internals."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from traceback import walk_tb
from types import FrameType
from typing import Any

from django_belay._compat.cpython import get_frame


def patch_pdb(
    *,
    before_trace: Callable[[], None],
    around_prompt: Callable[[bool], AbstractContextManager[object]],
    after_trace: Callable[[], None],
) -> None:
    """Report what the debugger does. ``around_prompt`` is told whether it reads standard input, and not a socket."""
    debugger = sys.modules["pdb"].Pdb
    set_trace, interaction = debugger.set_trace, debugger.interaction

    @wraps(set_trace)
    def start(self: Any, frame: FrameType | None = None, **options: Any) -> None:
        before_trace()
        set_trace(self, frame or get_frame(1), **options)

    @wraps(interaction)
    def interact(self: Any, *args: Any, **kwargs: Any) -> Any:
        # In the "inline" mode, quitting offers to kill the process instead of raising BdbQuit.
        mode, self.mode = getattr(self, "mode", None), None
        is_stepping = False
        try:
            with around_prompt(bool(self.use_rawinput)):
                result = interaction(self, *args, **kwargs)
            is_stepping = not self.quitting and (self.stoplineno != -1 or self.returnframe is not None)
            return result
        finally:
            self.mode = mode
            if not is_stepping:
                after_trace()

    debugger.set_trace, debugger.interaction = start, interact


def is_debugger_exit(error: BaseException) -> bool:
    """Return whether an exception comes from quitting the debugger, which under pytest is not ``BdbQuit``."""
    if "bdb" not in sys.modules:
        return False
    frames = (frame for frame, _line in walk_tb(error.__traceback__))
    return isinstance(error, sys.modules["bdb"].BdbQuit) or any(
        frame.f_code.co_name == "interaction" and frame.f_globals.get("__name__") == "pdb" for frame in frames
    )
