"""Share a few threads, and so a few connections, among the async event streams of a process.

Under ASGI, ``sync_to_async()`` gives each request its own thread, whose connection stays open until the response ends.
A stream instead reads in one of these threads, which keeps its connections until its last stream has ended.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from threading import Lock
from typing import Final

from django.db import connections

from django_belay.conf import tenants
from django_belay.db.pooling import list_open, release_connections

MAX_THREADS: Final = 4

_lock = Lock()
#: The number of streams that use each thread.
_streams: dict[ThreadPoolExecutor, int] = {}


@contextmanager
def borrow_thread() -> Iterator[ThreadPoolExecutor]:
    """Yield an executor with a single thread, which other streams may share. This never blocks."""
    with _lock:
        if len(_streams) < MAX_THREADS:
            _streams[ThreadPoolExecutor(1, "belay-stream")] = 0
        thread = min(_streams, key=_streams.__getitem__)
        _streams[thread] += 1
    try:
        yield thread
    finally:
        with _lock:
            _streams[thread] -= 1
            if not _streams[thread]:
                del _streams[thread]
                with suppress(RuntimeError):  # The interpreter is exiting.
                    thread.submit(connections.close_all)
                thread.shutdown(wait=False)


def read_shared[T](read: Callable[[], T], schema: str | None) -> T:
    """Call a function in a borrowed thread and its caller's schema, and leave no broken connection to the other streams."""
    try:
        with tenants.use_schema(schema) if schema else nullcontext():
            return read()
    except Exception:
        release_connections(one for one in list_open() if not one.is_usable())
        raise
