"""Run several statements in one round trip on a connection of the worker's pool."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self

import psycopg
from psycopg import errors as pg
from psycopg.adapt import PyFormat
from psycopg.pq import TransactionStatus
from psycopg.pq.abc import PGresult

from django_belay._compat.psycopg import BoundedConnection, Command
from django_belay.storage.postgres.rows import array_parameter
from django_belay.storage.postgres.session import Params, Reply, Rows
from django_belay.storage.postgres.statements import is_generic, is_unprepared, numbered_statement

_BEGIN = b"BEGIN ISOLATION LEVEL READ COMMITTED"
_SET_REQUIRED_SETTINGS = b"SELECT set_config('array_nulls', 'on', true), set_config('jit', 'off', true)"
_PLAN_AS_NEEDED = b"SELECT set_config('plan_cache_mode', 'auto', true)"
_PLAN_GENERIC = b"SELECT set_config('plan_cache_mode', 'force_generic_plan', true)"
# Reading a member from an enum's class is slow.
_BEGUN = (TransactionStatus.INTRANS, TransactionStatus.INERROR)
_BINARY, _TEXT = PyFormat.BINARY, PyFormat.TEXT


class PipelinedTransaction:
    """A transaction that sends its statements only when a result is needed, or when it commits."""

    def __init__(self, connection: BoundedConnection) -> None:
        self.connection = connection
        self._queued: list[tuple[str, Params | None]] = []
        self._results: list[Rows] = []
        self._has_failed = False
        self._is_generic = True

    def run(self, name: str, params: Params | None = None) -> Rows:
        return self.send(name, params)()

    def send(self, name: str, params: Params | None = None) -> Reply:
        self._queued.append((name, params))
        return partial(self._get_rows, len(self._results) + len(self._queued) - 1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type is None:
                self._flush(commit=True)
        finally:
            if self._has_begun():
                with suppress(psycopg.Error):  # A lost connection rolls back anyway.
                    self.connection.run_commands([self._literal(b"ROLLBACK")])

    def _has_begun(self) -> bool:
        return self.connection.pgconn.transaction_status in _BEGUN

    def _get_rows(self, index: int) -> Rows:
        if index >= len(self._results):
            self._flush(commit=False)
        return self._results[index]

    def _flush(self, *, commit: bool) -> None:
        connection = self.connection
        if self._has_failed:
            raise pg.InFailedSqlTransaction("An earlier statement of the transaction failed.")
        queued, self._queued = self._queued, []
        self._has_failed = True
        commands: list[Command] = []
        # A pipeline without BEGIN is one transaction, which commits at its end.
        is_first = not self._has_begun()
        is_implicit = is_first and commit and connection.has_required_settings
        is_implicit = is_implicit and (len(queued) <= 1 or connection.can_pipeline)
        if is_first and not is_implicit:
            commands.append(self._literal(_BEGIN))
            if not connection.has_required_settings:
                commands.append(self._literal(_SET_REQUIRED_SETTINGS))
        unprepared = {name for name, _ in queued if name not in connection.prepared}
        for name, params in queued:
            # Preparing locks the tables, so it follows any statement that sets a lock timeout.
            if name in unprepared and connection.can_prepare and not is_unprepared(name):
                unprepared.remove(name)
                commands.append(self._prepare(name))
            if connection.has_generic_plans and is_generic(name) != self._is_generic:
                self._is_generic = not self._is_generic
                commands.append(self._literal(_PLAN_GENERIC if self._is_generic else _PLAN_AS_NEEDED))
            commands.append((self._bind(name, params), self._load))
        if commit and not is_implicit:
            commands.append(self._literal(b"COMMIT"))
        connection.run_commands(commands)
        self._has_failed = False

    def _literal(self, text: bytes) -> Command:
        return partial(self.connection.pgconn.send_query_params, text, None), None

    def _prepare(self, name: str) -> Command:
        text = numbered_statement(name)[0]
        send = partial(self.connection.pgconn.send_prepare, name.encode(), text.encode())
        return send, partial(self._mark_prepared, name)

    def _mark_prepared(self, name: str, _result: PGresult) -> None:
        self.connection.prepared.add(name)

    def _bind(self, name: str, params: Params | None) -> Callable[[], None]:
        pgconn = self.connection.pgconn
        text, keys = numbered_statement(name)
        values, formats = self._dump(map(params.__getitem__, keys) if params else ())
        if self.connection.can_prepare and not is_unprepared(name):
            return partial(pgconn.send_query_prepared, name.encode(), values, formats)
        return partial(pgconn.send_query_params, text.encode(), values, None, formats)

    def _dump(self, params: Iterable[Any]) -> tuple[Sequence[Any], Sequence[int] | None]:
        """Convert parameters without declaring their types, which every statement gives as casts."""
        values, formats = [], []
        for value in params:
            values.append(array_parameter(value) if type(value) is list else value)
            formats.append(_BINARY if isinstance(value, (bytes, bytearray)) else _TEXT)
        transformer = self.connection.transformer
        return transformer.dump_sequence(values, formats), transformer.formats

    def _load(self, result: PGresult) -> None:
        transformer = self.connection.transformer
        transformer.set_pgresult(result)
        self._results.append(transformer.load_rows(0, result.ntuples, tuple))
        result.clear()  # An idle connection must not keep a large result in memory.
