"""Build the ``a``-prefixed async variants of public functions."""

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

from asgiref.sync import sync_to_async


def make_async[**P, T](function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Return a coroutine function that calls ``function`` through ``sync_to_async()``."""

    @wraps(function)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return await sync_to_async(function)(*args, **kwargs)

    call.__name__ = call.__qualname__ = f"a{function.__name__}"
    call.__doc__ = f"Async variant of ``{function.__name__}()``."
    return call


def make_async_method[**P, T](method: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Like ``make_async()``, but look the method up on each call, so that an override is used."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        result: T = getattr(args[0], method.__name__)(*args[1:], **kwargs)
        return result

    return make_async(call)
