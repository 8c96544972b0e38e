"""A variant of ``contextlib.contextmanager`` for blocks that contain a job's own code."""

from collections.abc import Callable, Generator
from typing import Any


def block[**P](function: Callable[P, Generator[None]]) -> Callable[P, _Block]:
    """Make a context manager from a generator that does not suppress exceptions.

    ``contextmanager`` assigns to ``__traceback__``, which fails if an exception is a frozen dataclass.
    """
    return lambda *args, **kwargs: _Block(function(*args, **kwargs))


class _Block:
    __slots__ = ("_generator",)

    def __init__(self, generator: Generator[None]) -> None:
        self._generator = generator

    def __enter__(self) -> None:
        next(self._generator)

    def __exit__(self, kind: object, error: BaseException | None, trace: Any) -> None:
        if error is None:
            next(self._generator, None)
            return
        try:
            self._generator.throw(error)
        except BaseException as raised:
            # A generator turns StopIteration into RuntimeError.
            if raised is not error and not (isinstance(error, StopIteration) and raised.__cause__ is error):
                raise
            error.with_traceback(trace)
