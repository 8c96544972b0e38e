"""The ways to give a function to a pool's thread, other than ``ThreadPoolExecutor.submit()``."""

import inspect
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, wraps
from importlib.util import find_spec
from itertools import chain, repeat
from threading import Thread
from typing import Any

from django_belay._compat.cpython import runs_in_this_interpreter, wrap_everywhere

type Bind = Callable[[Callable[..., Any]], Callable[..., Any]]

_POOL_MODULES = ("concurrent.futures.", "multiprocessing.pool", "anyio.")
_POOL_METHODS = "__init__ apply_async map map_async starmap starmap_async imap imap_unordered"


def is_pool_thread(thread: Thread) -> bool:
    """Return whether a thread that has not started yet belongs to one of these pools."""
    module = getattr(getattr(thread, "_target", None) or thread, "__module__", None)
    return str(module).startswith(_POOL_MODULES)


@cache
def bind_pool_calls(bind: Bind) -> None:
    """From now on, pass each function that a pool's thread is to call through ``bind``, in the thread that gives it."""
    from multiprocessing.pool import Pool, ThreadPool

    def wrap(path: str, original: Callable[..., Any]) -> Callable[..., Any]:
        signature = inspect.signature(original)

        @wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            call = signature.bind(*args, **kwargs)
            values, pool = call.arguments, call.arguments.get("self")
            is_remote = isinstance(pool, Pool) and not isinstance(pool, ThreadPool)
            is_remote |= isinstance(pool, ThreadPoolExecutor) and not runs_in_this_interpreter(pool)
            for name in ("fn", "callback", "error_callback", *(() if is_remote else ("func", "initializer"))):
                value = values.get(name)
                # The callback of asyncio.wrap_future() only wakes an event loop.
                if callable(value) and getattr(value, "__module__", "") != "asyncio.futures":
                    values[name] = bind(value)
            if path.startswith("imap"):  # A thread of the pool reads the iterable.
                values["iterable"] = map(bind(next), repeat(chain(values["iterable"])))
            return original(*call.args, **call.kwargs)

        return wrapper

    methods = {Future: "add_done_callback", ThreadPoolExecutor: "__init__", Pool: _POOL_METHODS}
    for cls, names in methods.items():
        for name in names.split():
            setattr(cls, name, wrap(name, getattr(cls, name)))
    if find_spec("anyio"):
        wrap_everywhere(["anyio.to_thread.run_sync"], wrap)
