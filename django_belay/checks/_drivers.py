"""Checks for projects that used psycopg2. Installing this package adds psycopg 3, which Django prefers."""

from collections.abc import Iterator
from importlib.util import find_spec

from django.core import checks
from django.db import connections

#: The numbers that change a transaction's behavior, with their level in psycopg2 and in psycopg 3.
#: The number 1 becomes READ_UNCOMMITTED, which PostgreSQL treats as READ_COMMITTED.
_LEVELS = {
    2: ("REPEATABLE_READ", "READ_COMMITTED"),
    3: ("SERIALIZABLE", "REPEATABLE_READ"),
    4: ("READ_UNCOMMITTED", "SERIALIZABLE"),
}


def check_isolation_levels() -> Iterator[checks.CheckMessage]:
    """Report a level that is a plain number, as psycopg2's constants are, while psycopg2 is installed."""
    for alias in connections:
        level = connections.settings[alias]["OPTIONS"].get("isolation_level")
        if type(level) is not int or level not in _LEVELS or find_spec("psycopg2") is None:
            continue
        connection = connections[alias]
        if connection.vendor == "postgresql" and connection.Database.__name__ == "psycopg":  # type: ignore[attr-defined]
            before, now = _LEVELS[level]
            yield checks.Error(
                f'DATABASES["{alias}"]["OPTIONS"]["isolation_level"] is {level}, which means {before} in '
                f"psycopg2. Django now uses psycopg 3, in which it means {now}.",
                hint=f"To keep psycopg2's level, use psycopg.IsolationLevel.{before}. "
                f"If you mean the other, write psycopg.IsolationLevel.{now}.",
                id="belay.E047",
            )


def check_psycopg() -> list[checks.CheckMessage]:
    """Report a psycopg 3 that cannot load. Django then falls back to psycopg2 without a message."""
    try:
        import psycopg  # noqa: F401
    except ImportError as error:
        reason = " ".join(str(error).split())
        message = f"Jobs cannot be stored or run, because psycopg 3 cannot be imported: {reason}"
        hint = "Install the libpq library, or run: pip install 'psycopg[binary]'"
        return [checks.Warning(message, hint=hint, id="belay.W048")]
    return []
