"""Make older versions of psycopg notice that a session's prepared statements are gone.

Django turns prepared statements off, so a project may run ``DISCARD ALL``, for example in its pool's ``reset``. The client
prepares its own statements on that connection, and psycopg would keep using their names.
"""

import re
from typing import Any, Final

import psycopg

_VERSION: Final = tuple(map(int, re.findall(r"\d+", psycopg.__version__)[:3]))
_MISSES_DISCARDS: Final = _VERSION < (3, 3, 11)
# Those versions call validate() only for a query that they have just added to their cache. This key stands in for the rest.
_NO_KEY: Final = (b"", ())


def notice_discards(connection: psycopg.Connection[Any]) -> None:
    """Make the connection forget its prepared statements after ``DISCARD ALL`` or ``DEALLOCATE ALL``."""
    if not _MISSES_DISCARDS:
        return
    cache: Any = connection._prepared
    if "validate" in vars(cache):
        return
    add, validate_key = cache.maybe_add_to_cache, cache.validate

    def validate(key: Any, prep: Any, name: bytes, results: Any) -> None:
        if any(result.command_status in (b"DISCARD ALL", b"DEALLOCATE ALL") for result in results):
            cache.clear()
        elif key is not _NO_KEY:
            validate_key(key, prep, name, results)

    cache.maybe_add_to_cache = lambda *args: add(*args) or _NO_KEY
    cache.validate = validate
