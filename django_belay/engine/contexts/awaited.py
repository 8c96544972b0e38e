"""Fail a job that forgets to await a durable method of its ``ctx``."""

from collections.abc import Callable
from functools import partial, update_wrapper
from types import MethodType
from typing import Any, cast

from django_belay.engine.caller.sequences import current_sequence, get_caller


def must_await[F: Callable[..., Any]](method: F) -> F:
    return cast(F, update_wrapper(_Method(method), method))


class _Method(partial[Any]):
    """An async method that notes its calls. As a ``partial``, it still counts as a coroutine function."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self.func if instance is None else MethodType(self, instance)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        coroutine = self.func(*args, **kwargs)
        sequence = current_sequence.get()
        if sequence:
            sequence.unawaited[coroutine] = f"ctx.{self.func.__name__}()", get_caller()
        return coroutine
