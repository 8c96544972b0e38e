"""Keep the storage's pools out of psycopg's log, which the project's own pools share.

psycopg-pool logs every loan and warns at every failed reconnection. The storage reports an outage once, as ``Unavailable``.
"""

import logging
import threading
from typing import Final

from django_belay._compat.psycopg import BoundedConnection

#: The name of the storage's pools. psycopg starts the names of their threads with it.
POOL_NAME: Final = "pool-belay-storage"


def hide_own_records() -> None:
    logging.getLogger("psycopg.pool").addFilter(_is_shown)


def _is_shown(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.ERROR:
        return True
    return not any(map(_is_own, (*(record.args or ()), threading.current_thread().name)))


def _is_own(value: object) -> bool:
    return value.startswith(POOL_NAME) if isinstance(value, str) else isinstance(value, BoundedConnection)
