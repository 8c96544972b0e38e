"""The uses of psycopg's private APIs."""

from __future__ import annotations

from typing import Any

import psycopg


def count_handlers(connection: psycopg.Connection[Any]) -> int:
    """Return the number of notice and notification handlers that have been added to the connection."""
    return len(connection._notice_handlers) + len(connection._notify_handlers)
