"""The uses of psycopg's private and undocumented APIs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Generator
from functools import cached_property
from typing import Any, Final, Self

import psycopg

# The time allowed to send a cancel request, and then for the cancelled statement to stop.
GRACE_S: Final = 5.0


def count_handlers(connection: psycopg.Connection[Any]) -> int:
    """Return the number of notice and notification handlers that have been added to the connection."""
    return len(connection._notice_handlers) + len(connection._notify_handlers)


class BoundedConnection(psycopg.Connection[Any]):
    """A connection that cancels a statement after a timeout, and closes itself if cancelling fails.

    The server's ``statement_timeout`` is unsuitable. It is session state, which a transaction pooler would
    pass on to other clients, and it has no effect when the server stops responding.
    """

    statement_timeout_s: float | None = None
    connected_at: float = 0.0  # A time.monotonic() value.
    has_required_settings: bool = True  # Whether the session has the settings that the statements rely on.
    _original: psycopg.Connection[Any]

    @classmethod
    def adopt(cls, original: psycopg.Connection[Any]) -> Self:
        """Take over the session of ``original``, without its cursor class and type adapters."""
        connection = cls(original.pgconn)
        connection._original = original  # psycopg warns if it is garbage collected while the session is open
        return connection

    @cached_property
    def raw_cursor(self) -> psycopg.RawCursor[Any]:
        """A reusable cursor, which looks up its type adapters only once for a repeated statement."""
        return psycopg.RawCursor(self)

    def wait(self, gen: Generator[Any, Any, Any], *args: Any, **kwargs: Any) -> Any:
        if self.statement_timeout_s is not None:
            gen = self._with_timeout(gen, self.statement_timeout_s)
        return super().wait(gen, *args, **kwargs)

    def _with_timeout(self, gen: Generator[Any, Any, Any], seconds: float) -> Generator[Any, Any, Any]:
        """Wrap a psycopg protocol generator, checking the deadline whenever the socket is not ready."""
        deadline = time.monotonic() + seconds
        was_cancelled = False
        try:
            state = next(gen)
            while True:
                ready = yield state
                if not ready and time.monotonic() > deadline:
                    if was_cancelled:
                        raise self._abort(seconds)
                    was_cancelled = True
                    with contextlib.suppress(psycopg.Error):
                        self.cancel_safe(timeout=GRACE_S)
                    deadline = time.monotonic() + GRACE_S
                state = gen.send(ready)
        except StopIteration as stop:
            return stop.value

    def _abort(self, seconds: float) -> psycopg.OperationalError:
        self.pgconn.finish()
        return psycopg.OperationalError(
            f"The server did not respond within {seconds:g} s or to a cancel request. Closed the connection."
        )
