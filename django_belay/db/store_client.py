"""The journal backend's storage in a Django process: one client, and a policy that says where its calls run.

Only the journal's owner has the store open, and there may be no owner at the moment. ``StoreClient`` turns each
operation into a ``Call``, and its ``Policy`` finds a store to run the call on:

==================  ====================================  ===================================================
Policy              Used by                               If there is no owner
==================  ====================================  ===================================================
``WaitForOwner``    Workers and application code          Starts an owner process if it may, and waits.
``OpenPerCall``     Code that cannot start a process      Opens the store for the duration of the call.
``DuringSetup``     Code in ``AppConfig.ready()``         In an owner process, starts to serve early.
``TakeOver``        Supervisors                           Becomes the owner.
``ReadIndex``       Web requests                          Reads jobs from the inspection index and the outbox.
``UseTemporary``    Tests                                 Never needs one. The test has its own store.
==================  ====================================  ===================================================

For example, ``StoreClient(OpenPerCall(options)).list_jobs(jobs, limit=500)`` opens the store, reads as many pages
as it needs and closes the store again. A call is always run whole, on one store.
"""

import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import wraps
from typing import Any, Final, Protocol

from django_belay.db.outbox.steps import atomic_step
from django_belay.storage.base import Listener, Storage
from django_belay.storage.journal.store.store import JournalOperations


@dataclass(slots=True)
class Call[T]:
    """An operation with its arguments. ``method`` is the operation as ``JournalOperations`` defines it."""

    method: Callable[..., T]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    def run_on(self, store: JournalOperations) -> T:
        result: T = getattr(store, self.method.__name__)(*self.args, **self.kwargs)
        return result


class Policy(Protocol):
    """Decides on which store a client's calls run. Implementations are thread-safe."""

    def run[T](self, call: Call[T]) -> T: ...

    def listener(self) -> Listener | None:
        """Return a new listener for notifications, or ``None`` if nothing would send any."""

    def close(self) -> None: ...


class StoreClient(JournalOperations):
    """A :class:`~django_belay.storage.base.Storage` that hands each operation to its policy.

    It inherits the operations' signatures, so that mypy checks its callers. The loop below replaces their bodies.
    """

    def __init__(self, policy: Policy) -> None:
        self.policy = policy

    def listener(self) -> Listener | None:
        return self.policy.listener()

    def close(self) -> None:
        self.policy.close()

    def atomic_step(self) -> AbstractContextManager[Storage]:
        return atomic_step()


def _forward[T](method: Callable[..., T]) -> Callable[..., T]:
    @wraps(method)
    def forward(self: StoreClient, /, *args: Any, **kwargs: Any) -> T:
        return self.policy.run(Call(method, args, kwargs))

    return forward


# pinned_to() returns the client itself. If it were forwarded, it would return a store that is closed later.
_NOT_FORWARDED: Final = {*vars(StoreClient), "pinned_to"}

for _name, _method in inspect.getmembers(JournalOperations, inspect.isfunction):
    if not _name.startswith("_") and _name not in _NOT_FORWARDED:
        setattr(StoreClient, _name, _forward(_method))
