"""Learn of a class's new subclasses, and change the class of an exception that is being raised."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any


def watch_subclasses(base: Any, callback: Callable[[type], None]) -> None:
    """Call ``callback`` with each later subclass, unless ``base`` is built in or already has a callback."""
    original = vars(base).get("__init_subclass__")

    def init_subclass(cls: type, /, **kwargs: Any) -> None:
        (original.__get__(None, cls) if original else super(base, cls).__init_subclass__)(**kwargs)
        callback(cls)

    if "_belay_is_watched" not in vars(base):
        with suppress(TypeError):
            base.__init_subclass__, base._belay_is_watched = classmethod(init_subclass), True


def set_class(error: BaseException, cls: type) -> None:
    """Change an exception's class. An ``except`` clause reads that only after evaluating its own expression."""
    BaseException.__setattr__(error, "__class__", cls)
