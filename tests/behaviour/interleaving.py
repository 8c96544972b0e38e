"""Operations on PostgreSQL side by side, stopped before each statement and let go in every order.

Nothing sleeps: an operation stands before a statement, has ended, or waits for a lock, which the server tells.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypeVar

import psycopg

from django_belay.storage.base import Storage
from django_belay.storage.postgres.session import Params, Rows, Session, Transaction, atomically
from django_belay.storage.postgres.store import PostgresStore

Operation: TypeAlias = Callable[[Storage], object]
Choose: TypeAlias = Callable[[int], int]  # of so many, which

T = TypeVar("T")

BLOCKED = "SELECT count(DISTINCT pid) FROM pg_locks WHERE NOT granted"
LOOK_S = 0.001  # between two looks at the server's locks, while an operation may still arrive

# In a scene they read or write what nobody else does, or rows that are locked already: others may as well
# come before the next statement.
PASSED = frozenset(
    {
        "apply_changes", "deliver_signals", "send_notifications", "find_current_leases", "find_leaseless", "find_wait_records",
        "get_steps", "get_run_status", "find_step", "put_step", "child_outcomes",
    }
)  # fmt: skip
COMMIT, AGAIN = "commit", "another try"
DEADLOCK = "all wait for each other"


class Actor:
    """Operations, one after the other, in a thread of their own."""

    def __init__(
        self,
        name: str,
        operations: Sequence[Operation],
        moved: threading.Condition,
        passed: Collection[str] = PASSED,
    ) -> None:
        self.name = name
        self.before: str | None = None  # the statement that it stands before
        self.is_over = False
        self.error: BaseException | None = None
        self._operations = operations
        self._moved = moved
        self._passed = passed
        self._is_free = False

    def start(self, store: Storage) -> threading.Thread:
        def act() -> None:
            try:
                for operation in self._operations:
                    operation(store)
            except BaseException as error:
                self.error = error
            with self._moved:
                self.is_over = True
                self._moved.notify_all()

        thread = threading.Thread(target=act, name=self.name)
        thread.start()
        return thread

    def stop_before(self, statement: str) -> None:
        if statement in self._passed or self._is_free:
            return
        with self._moved:
            self.before = statement
            self._moved.notify_all()
            self._moved.wait_for(lambda: self.before is None)

    def go(self) -> None:
        with self._moved:
            self.before = None
            self._moved.notify_all()

    def free(self) -> None:
        """Stop it no more: it ends, and gives back what it holds."""
        self._is_free = True
        self.go()

    @property
    def is_moving(self) -> bool:
        return self.before is None and not self.is_over


@dataclass(frozen=True, slots=True)
class SteppedTransaction:
    """A transaction that stops before each statement; those in ``without`` are left out."""

    transaction: Transaction
    actor: Actor
    without: Collection[str]

    def run(self, name: str, params: Params | None = None) -> Rows:
        if name in self.without:
            return []
        self.actor.stop_before(name)
        return self.transaction.run(name, params)


@dataclass(frozen=True, slots=True)
class SteppedSession:
    """What an actor's storage runs on."""

    session: Session
    actor: Actor
    without: Collection[str]

    def run(self, name: str, params: Params | None = None) -> Rows:
        self.actor.stop_before(name)
        return self.session.run(name, params)

    def run_together(self, names: Sequence[str], params: Params) -> list[Rows]:
        return atomically(self, lambda transaction: [transaction.run(name, params) for name in names])

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        with self.session.transaction() as transaction:
            yield SteppedTransaction(transaction, self.actor, self.without)
            self.actor.stop_before(COMMIT)

    def is_joined(self) -> bool:
        return False

    def pause(self, seconds: float) -> None:
        self.actor.stop_before(AGAIN)

    def close(self) -> None:
        pass


@dataclass(slots=True)
class Stage:
    """Where operations are played on one store, in an order that somebody chooses.

    Statements in ``without`` are left out, before those in ``passed`` nobody stops.
    """

    store: PostgresStore
    connection: psycopg.Connection[Any]
    without: Collection[str] = ()
    passed: Collection[str] = PASSED
    lines: list[str] = field(default_factory=list)

    def play(self, cast: Mapping[str, Sequence[Operation]], choose: Choose) -> None:
        """Let the operations go, a statement at a time; ``lines`` says in which order."""
        self.lines = []
        moved = threading.Condition()
        actors = [Actor(name, operations, moved, self.passed) for name, operations in cast.items()]
        threads = [
            actor.start(PostgresStore(SteppedSession(self.store.session, actor, self.without)))
            for actor in actors
        ]
        try:
            self._direct(actors, moved, choose)
        finally:
            for actor in actors:
                actor.free()
            for thread in threads:
                thread.join()
        for actor in actors:
            if actor.error is not None:
                raise actor.error

    def _direct(self, actors: Sequence[Actor], moved: threading.Condition, choose: Choose) -> None:
        last: Actor | None = None
        while ready := self._await_rest(actors, moved):
            # Who tries again does so after another has moved, or for ever.
            ready = [one for one in ready if one is not last or one.before != AGAIN] or ready
            last = ready[choose(len(ready))]
            self.lines.append(f"{last.name}: {last.before}")
            last.go()

    def _await_rest(self, actors: Sequence[Actor], moved: threading.Condition) -> list[Actor]:
        """Who can go on, once nobody moves any more."""
        while True:
            with moved:
                moved.wait_for(lambda: not any(actor.is_moving for actor in actors), LOOK_S)
                moving = [actor for actor in actors if actor.is_moving]
            if not moving or self.connection.execute(BLOCKED).fetchone() == (len(moving),):
                ready = [actor for actor in actors if actor.before is not None]
                if ready or not moving:
                    return ready
                if self.lines[-1:] != [DEADLOCK]:  # the server ends it after a second
                    self.lines.append(DEADLOCK)


def every_order(play: Callable[[Choose], T]) -> Iterator[T]:
    """Play again and again, each time with other choices, until there are no others; what comes of each."""
    path: list[int] = []
    while True:
        taken: list[tuple[int, int]] = []

        def choose(options: int, path: list[int] = path, taken: list[tuple[int, int]] = taken) -> int:
            choice = path[len(taken)] if len(taken) < len(path) else 0
            taken.append((choice, options))
            return choice

        yield play(choose)
        while taken and taken[-1][0] + 1 == taken[-1][1]:
            taken.pop()
        if not taken:
            return
        path = [*(choice for choice, _ in taken[:-1]), taken[-1][0] + 1]
