"""The storage backend used by the process that owns the journal.

See :class:`django_belay.storage.base.Storage` for each method's contract. Most methods run in one transaction,
under the journal's lock, and return once its records are durable.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import copy
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

from django_belay.contract.job import JSON, Job
from django_belay.contract.state import State
from django_belay.exceptions import ConfigurationError
from django_belay.records.reserved import REJECTED_SCOPE
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import Capabilities, Listener, Storage
from django_belay.storage.base.declarations import read, write
from django_belay.storage.journal.files.journal import Journal

from . import lines, responses, succession, transitions
from .acks import AckOperations
from .capacity import Capacity
from .caps import CapOperations
from .claims import ClaimOperations
from .control import ControlOperations
from .insert import InsertOperations
from .memory import Memory, Observer, Profile
from .messages import MessageOperations
from .notify import LocalListener, Notifier
from .old_failures import dismiss_old_failures
from .operations import locked
from .outbox import OutboxOperations
from .rates import RateOperations
from .restored import list_marked
from .retention import prune_jobs, prune_on_startup
from .runtime import RuntimeOperations
from .stats import collect_stats
from .step_lines import StepLineOperations
from .timestamps import floor_ms
from .transaction import Transaction

CAPABILITIES: Final = Capabilities(
    transactional_enqueue=False, notifications=True, resolution=timedelta(milliseconds=1)
)


class JournalOperations(
    AckOperations,
    ClaimOperations,
    ControlOperations,
    InsertOperations,
    RateOperations,
    CapOperations,
    StepLineOperations,
    RuntimeOperations,
    MessageOperations,
    OutboxOperations,
):
    """All of the journal's storage operations. The owner runs them, and its clients send them over RPC."""

    #: Returns the inspection index's lag in seconds, or ``None`` if there is no index.
    index_lag: Callable[[], float | None]

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES

    def check_schema(self) -> None:
        """Do nothing, because the format version is checked when the store is opened."""

    def read_clock(self) -> datetime:
        return datetime.now(UTC)

    def listener(self) -> Listener | None:
        return LocalListener(self.notifier)

    def close(self) -> None:
        self.journal.close()

    def pinned_to(self, jobs: Iterable[Job]) -> Storage:
        return self  # The journal's IDs come from the clock, so they are never reissued.

    def get_prune_position(self, state: State) -> datetime | None:
        return None  # Pruning takes turns with the writes. The limits on the journal's size have their own warnings.

    def atomic_step(self) -> AbstractContextManager[Storage]:
        raise ConfigurationError("An atomic step needs a storage backend that has a Django connection.")

    @read()
    def durable_sequence(self) -> tuple[str, int]:
        """Return the journal's current ``(generation, sequence)``, which covers every confirmed write.

        Sequence numbers restart after a compaction, so they're only comparable within a generation.
        """
        with self.journal.lock:
            generation = self.journal.recovered.generation.current.epoch_id.hex()
            return generation, self.journal.tail.planned.next_sequence - 1

    def stats(self) -> dict[str, JSON]:
        """Return the journal's statistics for monitoring."""
        with self.journal.lock:
            values = collect_stats(self.journal, self.memory)
            values["budgets"] = self.capacity.get_usage()
            values["restored_jobs"] = len(list_marked(self.memory))
            values["rejected_writes"] = len(self.memory.state.signals.list_keys(REJECTED_SCOPE))
        return {**values, "index_lag_s": self.index_lag()}

    def prune_jobs(
        self, policy: RetentionPolicy, *, state: State | None = None, now: datetime, limit: int = 500
    ) -> int:
        with self.journal.lock:
            cursors = self.memory.sweep_index.job_cursors
            return prune_jobs(self.memory, policy, cursors, only=state, now=now, limit=limit)

    def dismiss_old_failures(
        self,
        policy: RetentionPolicy,
        *,
        task_kinds: Sequence[str],
        keep: int,
        now: datetime,
        limit: int = 500,
    ) -> Mapping[str, Sequence[int]]:
        dismiss = partial(
            dismiss_old_failures, policy=policy, task_kinds=frozenset(task_kinds), keep=keep, limit=limit
        )
        return self._write("dismiss", now, dismiss)

    @write(repeatable=True)
    def resettle_workflows(self, *, now: datetime, limit: int = 100) -> int:
        """Settle changed workflows that have held jobs. This is a safeguard, since acks settle them atomically."""
        with self.journal.lock:
            workflow_ids = transitions.find_unsettled(Transaction(self.memory, "read", now))[:limit]
        return sum(
            self._write("resettle", now, partial(transitions.resettle, workflow_id=workflow_id))
            for workflow_id in workflow_ids
        )

    def resettle_lines(self, *, now: datetime) -> int:
        def resettle(txn: Transaction) -> int:
            succession.resettle(txn)
            return lines.resettle(txn)

        return self._write("resettle", now, resettle)

    def _advance_lines(self, txn: Transaction) -> None:
        succession.advance_changed(txn)  # This can finish serial jobs and add others to their lines.
        super()._advance_lines(txn)

    @locked
    def find_predecessor(self, txn: Transaction, job_id: int) -> int | None:
        return succession.find_predecessor(txn, job_id)

    @locked
    def find_turn_holder(self, txn: Transaction, job_id: int) -> int | None:
        return lines.find_turn_holder(txn, job_id)


class JournalStore(JournalOperations):
    """A :class:`~django_belay.storage.base.Storage` backed by a journal.

    Args:
        journal: An open journal that this process owns. Closing the store closes the journal.
        now: The time at which this owner started. Running jobs keep their leases for ``lease_ttl`` from then.
        profile: ``strict`` writes only standard Store-v2 records and rejects features that need extensions.
        max_state_bytes: Reject new jobs that would take the unfinished jobs above this size.
        max_history_bytes: Reject new jobs that would take the segment files above this size.
    """

    def __init__(
        self,
        journal: Journal,
        *,
        now: datetime,
        lease_ttl: timedelta = timedelta(seconds=30),
        profile: Profile = "belay",
        max_state_bytes: int | None = None,
        max_history_bytes: int | None = None,
    ) -> None:
        self.journal = journal
        self.notifier = Notifier()
        with journal.lock:
            self.memory = Memory(
                journal,
                lease_ms=lease_ttl // timedelta(milliseconds=1),
                now_ms=floor_ms(now),
                profile=profile,
            )
            self.capacity = Capacity(
                self.memory, max_state_bytes=max_state_bytes, max_history_bytes=max_history_bytes
            )
        self._nodes = {}
        self.index_lag = lambda: None

    def for_server(self) -> JournalStore:
        """Return a view for the RPC server's event loop, whose methods don't wait for the disk.

        The server holds each response until the position that :meth:`durable_sequence` then returns is durable.
        """
        view = copy(self)
        view._is_served = True
        view.index_lag = lambda: self.index_lag()  # The indexer may replace it later.
        return view

    def watch(self, observer: Observer) -> Callable[[], None]:
        """Call ``observer`` after every change, and return a function that unregisters it."""
        with self.journal.lock:
            self.memory.observers = [*self.memory.observers, observer]

        def unsubscribe() -> None:
            with self.journal.lock:
                self.memory.observers = [other for other in self.memory.observers if other is not observer]

        return unsubscribe

    def is_durable(self, mark: tuple[str, int]) -> bool:
        """Return whether all records up to a position from :meth:`durable_sequence` are durable.

        An earlier generation is always durable, because compaction waits for pending writes.
        """
        with self.journal.lock:
            generation, _ = self.durable_sequence()
            return generation != mark[0] or self.journal.durable_sequence >= mark[1]

    def prune_on_startup(self, policy: RetentionPolicy, *, now: datetime) -> None:
        """Repeat the previous owner's pruning, so that pruned jobs don't reappear and hold unique keys."""
        with self.journal.lock:
            prune_on_startup(self.memory, policy, now=now)

    def prune_responses(self, *, now: datetime) -> None:
        """Delete the stored responses of clients that have been idle for an hour."""

        def prune(txn: Transaction) -> None:
            for key in responses.find_expired_keys(self.memory.table(responses.TABLE), now_ms=floor_ms(now)):
                txn.drop(responses.TABLE, key)

        self._apply("forget_answers", now, prune)
