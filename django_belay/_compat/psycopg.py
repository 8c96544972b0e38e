"""The uses of psycopg's private and undocumented APIs."""

import contextlib
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import cached_property
from typing import Any, Final, Self, TypeAlias

import psycopg
from psycopg import abc, adapt, generators
from psycopg.errors import TransactionTimeout, error_from_result
from psycopg.pq import ExecStatus, PipelineStatus, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.waiting import Wait
from psycopg_pool import ConnectionPool

#: A function that sends one command through libpq, and optionally one that receives its result.
Command: TypeAlias = tuple[Callable[[], None], Callable[[PGresult], None] | None]

# The time allowed to send a cancel request, and then for the cancelled statement to stop.
GRACE_S: Final = 5.0


def count_handlers(connection: psycopg.Connection[Any]) -> int:
    """Return the number of notice and notification handlers that have been added to the connection."""
    return len(connection._notice_handlers) + len(connection._notify_handlers)


@contextlib.contextmanager
def interruptible(connection: psycopg.Connection[Any], *, pipelined: bool) -> Iterator[None]:
    """Run a block's statements so that the caller can roll back after any exception, even a job's timeout.

    psycopg would leave their results unread. Its ``pipeline()`` would also stay open, and replace the exception.
    """
    pgconn = connection.pgconn
    if pgconn.pipeline_status != PipelineStatus.OFF:  # The project's own pipeline.
        with connection.pipeline():
            yield
        return
    try:
        if pipelined:
            connection._pipeline = psycopg.Pipeline(connection).__enter__()
        yield
        if connection._pipeline:
            connection._pipeline.sync()
            connection._pipeline = None
            pgconn.exit_pipeline_mode()
    except BaseException:
        connection._pipeline = None
        if not connection.closed and (pipelined or pgconn.transaction_status == TransactionStatus.ACTIVE):
            _discard_results(connection)
        raise


def _discard_results(connection: psycopg.Connection[Any]) -> None:
    """Wait for the statements that have been sent, and leave pipeline mode. If that fails, close the connection."""
    pgconn = connection.pgconn

    def read() -> Generator[Any, Any]:
        if pgconn.pipeline_status != PipelineStatus.OFF:
            pgconn.pipeline_sync()
        yield from generators.send(pgconn)
        while pgconn.transaction_status == TransactionStatus.ACTIVE:
            yield from generators.fetch(pgconn)

    connection._prepared.clear()  # A pipeline counts a statement as prepared before the server has seen it.
    try:
        connection.wait(read(), timeout=GRACE_S)
        pgconn.exit_pipeline_mode()
    except psycopg.Error:
        pgconn.finish()


class BoundedConnection(psycopg.Connection[Any]):
    """A connection that cancels a statement after a timeout, and closes itself if cancelling fails.

    The server's ``statement_timeout`` is unsuitable. It is session state, which a transaction pooler would
    pass on to other clients, and it has no effect when the server stops responding.
    """

    statement_timeout_s: float | None = None
    connected_at: float = 0.0  # A time.monotonic() value.
    has_required_settings: bool = True  # Whether the session has the settings that the statements rely on.
    has_generic_plans: bool = False  # Whether the session forces generic plans.
    can_prepare: bool = False
    is_listening: bool = False
    can_pipeline: bool = psycopg.capabilities.has_pipeline()  # It needs libpq 14.
    prepared: set[str]
    _original: psycopg.Connection[Any]

    @classmethod
    def adopt(cls, original: psycopg.Connection[Any]) -> Self:
        """Take over the session of ``original``, without its cursor class and type adapters."""
        connection = cls(original.pgconn)
        connection._original = original  # psycopg warns if it is garbage collected while the session is open
        connection.prepared = set()
        return connection

    @cached_property
    def transformer(self) -> abc.Transformer:
        """Converts parameters and rows, and looks up each type's adapter only once."""
        return adapt.Transformer(self)

    def run_commands(self, commands: Sequence[Command]) -> None:
        """Send commands in one round trip, and raise the first error. The server skips those after it.

        psycopg's own pipeline writes each command separately. A thread that lost the GIL between two writes
        would keep the first command's locks, and the server's idle timeout does not apply inside a pipeline.
        """
        for batch in [commands] if self.can_pipeline and commands else [[command] for command in commands]:
            try:
                results = self.wait(self._exchange(batch))
            except BaseException:
                self.pgconn.finish()  # Results may still be on their way.
                raise
            for index, result in enumerate(results):  # If the commit fails, there is one more result.
                if result.status == ExecStatus.FATAL_ERROR:
                    raise error_from_result(result, encoding=self.pgconn._encoding)
                receive = batch[index][1]
                if receive:
                    receive(result)

    def _exchange(self, commands: Sequence[Command]) -> Generator[Any, Any, list[PGresult]]:
        pgconn = self.pgconn
        if not self.can_pipeline:
            commands[0][0]()
            return list((yield from generators.execute(pgconn)))
        pgconn.enter_pipeline_mode()
        for send, _ in commands:
            send()
        pgconn.pipeline_sync()
        yield from generators.send(pgconn)
        results: list[PGresult] = []
        while not results or results[-1].status != ExecStatus.PIPELINE_SYNC:
            # generators.fetch_many() would release the GIL four times as often, and each time may switch threads.
            while pgconn.is_busy():
                if (yield Wait.R):
                    pgconn.consume_input()
            if (result := pgconn.get_result()) is None:
                raise psycopg.OperationalError("The connection was lost.")
            results.append(result)
            if result.status == ExecStatus.FATAL_ERROR:
                error = error_from_result(result, encoding=pgconn._encoding)
                is_fatal = error.diag.severity_nonlocalized == "FATAL"
                if is_fatal and isinstance(error, psycopg.OperationalError | TransactionTimeout):
                    raise error  # The next read would only find the connection closed.
            if result.status != ExecStatus.PIPELINE_SYNC:
                pgconn.get_result()  # A null ends each command's results. It never blocks.
        pgconn.exit_pipeline_mode()
        return results[:-1]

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


class MinSizePool(ConnectionPool[BoundedConnection]):
    """A pool that keeps ``min_size`` open connections. psycopg also counts those that it is still waiting for."""

    def _shrink_pool(self) -> None:
        if self.get_stats()["pool_available"] > self.min_size:
            super()._shrink_pool()
