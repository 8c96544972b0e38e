"""Ties a Django connection to the attempt that uses it, so that stopping the attempt stops its SQL."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from django_belay._compat.django import break_open_block, intercept_cursors
from django_belay.engine.durable.waits.in_place import note_query
from django_belay.engine.run import Resource, Run, active_run


class Binding:
    """Wraps methods of one ``DatabaseWrapper`` instance. Its class is unchanged, for signal senders."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.run: Run | None = None
        self.cursors = 0
        self._ensure_connection = intercept_cursors(connection, self._bind_and_connect)

    def _bind_and_connect(self) -> None:
        self.cursors += 1
        run = active_run()
        if run is not None:
            if run.is_abandoned:
                run.check()
            note_query(run)
            if run is not self.run:
                self.run = run
                run.resources[self] = _ConnectionResource(self, run)
            for step in run.list_timed_steps():
                step.resources[self] = run.resources[self]
        self._ensure_connection()

    def release(self) -> None:
        """Prepare the connection for the next job."""
        self.run = None
        self.connection.close_if_unusable_or_obsolete()

    def cancel_query(self, driver_connection: Any) -> None:
        """Cancel the running statement, from another thread."""
        if self.connection.vendor == "sqlite":
            driver_connection.interrupt()

    def revoke(self, driver_connection: Any) -> None:
        """Release the locks of an abandoned attempt, from another thread."""
        if self.connection.vendor == "sqlite":
            break_open_block(self.connection)
            driver_connection.rollback()


@dataclass
class _ConnectionResource(Resource):
    """An attempt's use of a connection. It has no effect once another attempt uses the connection."""

    binding: Binding
    run: Run
    cursors_before_stop: int = 0

    def is_in_transaction(self) -> bool:
        return self.binding.run is self.run and self.binding.connection.in_atomic_block

    def prepare_to_stop(self) -> None:
        self.cursors_before_stop = self.binding.cursors

    def stop(self) -> None:
        if self.binding.cursors == self.cursors_before_stop:  # A later query is the job's cleanup.
            self._apply(self.binding.cancel_query)

    def revoke(self) -> None:
        self._apply(self.binding.revoke)

    def _apply(self, action: Any) -> None:
        connection = self.binding.connection
        driver_connection = connection.connection
        if driver_connection is not None and self.binding.run is self.run:
            with suppress(connection.Database.Error, OSError):  # The job may have just closed it.
                action(driver_connection)
