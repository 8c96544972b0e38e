"""Run PostgreSQL operations concurrently while controlling the order of their statements.

The order does not depend on timing. The next statement starts only when every thread is paused, finished, or
waiting for a lock according to ``pg_locks``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import psycopg

from django_belay.storage.base import Storage
from django_belay.storage.postgres.session import Params, Rows, Session, Transaction, atomically
from django_belay.storage.postgres.store import PostgresStore

Operation: TypeAlias = Callable[[Storage], object]
Choose: TypeAlias = Callable[[int], int]  # Takes the number of options and returns an index.


COUNT_BLOCKED_SQL = "SELECT count(DISTINCT pid) FROM pg_locks WHERE NOT granted"
POLL_INTERVAL_S = 0.001

# Threads do not pause before these statements. In the scenarios, they touch only unshared or already locked
# rows, so their order cannot affect the result.
NO_PAUSE = frozenset(
    {
        "apply_changes", "signal_parents", "send_notifications", "find_current_leases", "find_leaseless",
        "find_wait_records", "get_steps", "get_run_status", "find_step", "put_steps", "child_outcomes",
    }
)  # fmt: skip
COMMIT, RETRY = "commit", "retry"
DEADLOCK = "deadlock"


class Actor:
    """A thread that runs a sequence of operations and pauses before each statement."""

    def __init__(
        self,
        name: str,
        operations: Sequence[Operation],
        condition: threading.Condition,
        no_pause: Collection[str] = NO_PAUSE,
    ) -> None:
        self.name = name
        self.next_statement: str | None = None  # Set only while the actor is paused.
        self.is_finished = False
        self.error: BaseException | None = None
        self._operations = operations
        self._condition = condition
        self._no_pause = no_pause
        self._pausing_disabled = False

    def start(self, store: Storage) -> threading.Thread:
        def act() -> None:
            try:
                for operation in self._operations:
                    operation(store)
            except BaseException as error:
                self.error = error
            with self._condition:
                self.is_finished = True
                self._condition.notify_all()

        thread = threading.Thread(target=act, name=self.name)
        thread.start()
        return thread

    def pause_before(self, statement: str) -> None:
        if statement in self._no_pause or self._pausing_disabled:
            return
        with self._condition:
            self.next_statement = statement
            self._condition.notify_all()
            self._condition.wait_for(lambda: self.next_statement is None)

    def resume(self) -> None:
        with self._condition:
            self.next_statement = None
            self._condition.notify_all()

    def stop_pausing(self) -> None:
        """Let the actor run to completion, so that it releases its locks."""
        self._pausing_disabled = True
        self.resume()

    @property
    def is_active(self) -> bool:
        return self.next_statement is None and not self.is_finished


@dataclass(frozen=True, slots=True)
class SteppedTransaction(Transaction):
    """A transaction that pauses before each statement and omits the statements in ``skip``."""

    transaction: Transaction
    actor: Actor
    skip: Collection[str]

    def run(self, name: str, params: Params | None = None) -> Rows:
        if name in self.skip:
            return []
        self.actor.pause_before(name)
        return self.transaction.run(name, params)


@dataclass(frozen=True, slots=True)
class SteppedSession:
    """A session that pauses its actor before each statement, commit and retry."""

    session: Session
    actor: Actor
    skip: Collection[str]

    def run(self, name: str, params: Params | None = None) -> Rows:
        self.actor.pause_before(f"{name} and {COMMIT}" if name == "apply_changes" else name)
        return self.session.run(name, params)

    def run_together(self, names: Sequence[str], params: Params) -> list[Rows]:
        return atomically(self, lambda transaction: [transaction.run(name, params) for name in names])

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        with self.session.transaction() as transaction:
            yield SteppedTransaction(transaction, self.actor, self.skip)
            self.actor.pause_before(COMMIT)

    def is_joined(self) -> bool:
        return False

    def after_commit(self, work):
        work()

    def pause(self, seconds: float) -> None:
        self.actor.pause_before(RETRY)

    def close(self) -> None:
        pass


@dataclass(slots=True)
class Interleaver:
    """A scheduler that runs concurrent operations one statement at a time.

    Attributes:
        skip: Statements to omit, in order to simulate a bug.
        no_pause: Statements that run without a pause.
        trace: The statement order of the latest run.
    """

    store: PostgresStore
    connection: psycopg.Connection[Any]
    skip: Collection[str] = ()
    no_pause: Collection[str] = NO_PAUSE
    trace: list[str] = field(default_factory=list)

    def run(self, scripts: Mapping[str, Sequence[Operation]], choose: Choose) -> None:
        """Run each actor's operations, calling ``choose`` to select the actor that continues next."""
        self.trace = []
        condition = threading.Condition()
        actors = [Actor(name, operations, condition, self.no_pause) for name, operations in scripts.items()]
        threads = [
            actor.start(PostgresStore(SteppedSession(self.store.session, actor, self.skip)))
            for actor in actors
        ]
        try:
            self._schedule(actors, condition, choose)
        finally:
            for actor in actors:
                actor.stop_pausing()
            for thread in threads:
                thread.join()
        for actor in actors:
            if actor.error is not None:
                raise actor.error

    def _schedule(self, actors: Sequence[Actor], condition: threading.Condition, choose: Choose) -> None:
        last: Actor | None = None
        while ready := self._wait_for_actors(actors, condition):
            # Let another actor continue before a retry, or the retry would hit the same conflict.
            ready = [actor for actor in ready if actor is not last or actor.next_statement != RETRY] or ready
            last = ready[choose(len(ready))]
            self.trace.append(f"{last.name}: {last.next_statement}")
            last.resume()

    def _wait_for_actors(self, actors: Sequence[Actor], condition: threading.Condition) -> list[Actor]:
        """Wait until every actor is paused, finished or blocked, and return the paused actors."""
        while True:
            with condition:
                condition.wait_for(lambda: not any(actor.is_active for actor in actors), POLL_INTERVAL_S)
                active = [actor for actor in actors if actor.is_active]
            if not active or self.connection.execute(COUNT_BLOCKED_SQL).fetchone() == (len(active),):
                ready = [actor for actor in actors if actor.next_statement is not None]
                if ready or not active:
                    return ready
                if self.trace[-1:] != [DEADLOCK]:  # PostgreSQL aborts one transaction after a second.
                    self.trace.append(DEADLOCK)


def every_order[T](run: Callable[[Choose], T]) -> Iterator[T]:
    """Call ``run`` once for every possible sequence of choices and yield its results."""
    path: list[int] = []
    while True:
        choices: list[tuple[int, int]] = []

        def choose(options: int, path: list[int] = path, choices: list[tuple[int, int]] = choices) -> int:
            choice = path[len(choices)] if len(choices) < len(path) else 0
            choices.append((choice, options))
            return choice

        yield run(choose)
        while choices and choices[-1][0] + 1 == choices[-1][1]:
            choices.pop()
        if not choices:
            return
        path = [*(choice for choice, _ in choices[:-1]), choices[-1][0] + 1]
