"""The PostgreSQL implementation of the storage protocol."""

from contextlib import AbstractContextManager
from datetime import timedelta
from functools import cached_property

from django_belay.contract.notification import PokePolicy
from django_belay.exceptions import ConfigurationError
from django_belay.storage.base import Capabilities, Listener, Storage
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.acks import AckMixin
from django_belay.storage.postgres.caps import CapMixin
from django_belay.storage.postgres.claims import ClaimMixin
from django_belay.storage.postgres.connect import ConnectionSource
from django_belay.storage.postgres.control import ControlMixin
from django_belay.storage.postgres.insert import InsertMixin
from django_belay.storage.postgres.leases import LeaseMixin
from django_belay.storage.postgres.listen import PostgresListener
from django_belay.storage.postgres.messages import MessageMixin
from django_belay.storage.postgres.pool import PoolSession
from django_belay.storage.postgres.pool_listener import PoolListener
from django_belay.storage.postgres.read import ReadMixin
from django_belay.storage.postgres.reconcile import ReconcileMixin
from django_belay.storage.postgres.retention import RetentionMixin
from django_belay.storage.postgres.runtime import RuntimeMixin
from django_belay.storage.postgres.session import Session
from django_belay.storage.postgres.signals import SignalMixin, create_signal_reader
from django_belay.storage.postgres.starts import StartMixin, create_start_writer
from django_belay.storage.postgres.steps import (
    StepMixin,
    create_history_reader,
    create_status_reader,
    create_step_writer,
)
from django_belay.storage.postgres.sweeps import CompleteSweep


class PostgresStore(
    AckMixin,
    ClaimMixin,
    ControlMixin,
    InsertMixin,
    LeaseMixin,
    MessageMixin,
    CapMixin,
    ReadMixin,
    ReconcileMixin,
    RetentionMixin,
    RuntimeMixin,
    SignalMixin,
    StartMixin,
    StepMixin,
):
    """Storage in the ``belay_*`` tables. :class:`~django_belay.storage.base.Storage` documents the methods.

    Args:
        session: Runs the statements, on the worker's pool or the caller's connection.
        poke: Throttles queue notifications. All stores in a process share one policy.
        listen_params: How to open the LISTEN connection, or ``None`` to rely on polling.
        listen_allow_pooler: Whether to use the LISTEN connection even if it goes through a pooler.
        coalesce: Whether to batch start, step and signal requests from concurrent threads. The session must commit
            each statement separately.
    """

    def __init__(
        self,
        session: Session,
        *,
        poke: PokePolicy | None = None,
        listen_params: ConnectionSource | None = None,
        listen_allow_pooler: bool = False,
        coalesce: bool = False,
    ) -> None:
        self.session = session
        self.sweep = CompleteSweep(session.run)
        self.poke = poke if poke is not None else PokePolicy()
        self._listen_params = listen_params
        self._listen_allow_pooler = listen_allow_pooler
        self._status_reader = create_status_reader(session) if coalesce else None
        self._history_reader = create_history_reader(session) if coalesce else None
        self._step_writer = create_step_writer(session) if coalesce else None
        self._start_writer = create_start_writer(session) if coalesce else None
        self._signal_reader = create_signal_reader(session) if coalesce else None
        self._prune_cursors = {}

    @cached_property
    def capabilities(self) -> Capabilities:
        return Capabilities(
            transactional_enqueue=True,
            notifications=self._listen_params is not None,
            resolution=timedelta(microseconds=1),
            parallel_writes=True,
            shared_sweeps=True,
            jsonb_order=True,
        )

    def check_schema(self) -> None:
        schema.check(self.session)

    def listener(self) -> Listener | None:
        if self._listen_params is None:
            return None
        session = self.session
        if isinstance(session, PoolSession) and session.is_reduced_to_one and not self._listen_allow_pooler:
            return PoolListener(session)
        return PostgresListener(self._listen_params, allow_pooler=self._listen_allow_pooler)

    def close(self) -> None:
        self.session.close()

    def atomic_step(self) -> AbstractContextManager[Storage]:
        raise ConfigurationError(
            "Atomic steps require a Django database connection, but this storage backend has none."
        )
