"""The callbacks between the engine and Django.

The engine does not import Django, so that its tests need no project. It gets connection cleanup, Django signals and
the reading of model instances as ``Hooks``. Only ``project_hooks()`` creates those of a project: workers, ``drain()``
and replays each replace the few that differ for them.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from django_belay.contract.job import Job, NewJob
from django_belay.contract.outcome import Failed, Frozen, Outcome, Retried
from django_belay.storage.base import Ack, AckResult, Applied, Inserted
from django_belay.storage.base.job_transaction import WatchBlock, WatchedCallbacks, WatchedTransaction

if TYPE_CHECKING:
    from django_belay.engine.contexts.sync_context import JobContext
    from django_belay.engine.run import Run

_NO_CONTEXT = nullcontext()


@dataclass(slots=True, frozen=True)
class StoredOutcome:
    """The outcome that an ack stored, and the storage backend's response."""

    outcome: Outcome
    result: Applied

    @classmethod
    def from_ack(cls, ack: Ack, result: AckResult | None) -> StoredOutcome | None:
        """Return the stored outcome, or ``None`` if the ack was not applied."""
        return cls(ack.outcome, result) if isinstance(result, Applied) else None


class DjangoValues(Protocol):
    """Reads Django's objects, which the engine cannot import. See ``_compat/django_values.py``."""

    VERSION: str

    def is_unsaved(self, value: Any) -> bool: ...
    def read_given_fields(self, instance: Any) -> dict[str, object]: ...
    def get_form_instance(self, value: Any) -> Any: ...
    def unwrap_file(self, value: Any) -> object: ...
    def as_stored(self, instance: Any, name: str, value: object) -> object: ...
    def reads_as(self, value: Any, name: str, former: object) -> bool: ...
    def matches_row(self, instance: Any, names: list[str]) -> bool: ...
    def is_deferrable(self, instance: Any, name: str) -> bool: ...
    def customizes_loading(self, instance: Any) -> bool: ...
    def is_known(self, value: Any) -> bool: ...
    def is_query_part(self, value: Any) -> bool: ...
    def split_value(self, value: Any) -> tuple[object, object] | None: ...
    def list_recipients(self, value: Any) -> list[list[str]] | None: ...


@dataclass(slots=True, kw_only=True, frozen=True)
class Hooks:
    """Callbacks that connect the engine to Django and to integrations.

    Attributes:
        before_job: Called in a job's thread before the job starts.
        after_job: Called in a thread after it has run job code or signal receivers.
        loop_resumed: Called in a thread when a job resumes an event loop that an earlier one left running there.
        thread_ended: Closes the calling thread's connections.
        user_thread_ended: Like ``thread_ended``, for a thread that is not the engine's.
        bind_schema: With django-tenants, returns a function that another thread can call in the calling job's schema.
        get_schema: With django-tenants, returns the name of the calling job's schema.
        enter_schema: Switches to a schema that ``get_schema`` has returned.
        job_finished: Called after the ack, with the stored outcome (``None`` if nothing was stored) and the
            duration. ``sys.exception()`` is the exception that ended the attempt.
        wants_start: Whether ``job_started`` has any effect. If not, an async job starts without a thread.
        wants_outcome: Whether to call ``job_finished`` for a kind. If so, the job's thread waits for the ack.
        attempt_failed: Called with the outcome and the exception before a failed attempt is logged.
        jobs_enqueued: Called with the child jobs of a spawn and their insert results.
        jobs_cancelled: Called with the IDs of the jobs that the engine has cancelled while they were not running.
        follow_url_rule: Applies a run rule about ``FORCE_SCRIPT_NAME`` to the current context. ``None`` if that is not set.
        around_attempt: Entered around an attempt, including its log records and signals.
        around_async: Entered in the task of an async job, around its code.
        around_process: Entered around an isolated job's process, with a timeout. Yields whether it may start.
        get_process_limit: Returns how many jobs like one that ``around_process`` refused may run in its queue.
        set_position: Called with the index of a worker process in its supervisor's pool.
        before_process: Called with the socket of a new job process, before anything else is sent on it.
        watch_transactions: Returns the transactions that the calling thread has open, before a step runs.
        watch_callbacks: Like ``watch_transactions``, but watches only their commit callbacks.
        is_sensitive: Whether the project has marked a parameter as a secret, given the job's kind, the step's function
            and the name.
        django_values: The functions that read Django's objects in a step's arguments, if there is a project.
        find_block: Returns a ``WatchBlock`` if the calling thread is in an ``atomic()`` block.
        describe_instance: Returns a reference to a saved model instance, which ``load_instance`` takes.
        connections_need_reset: Whether a connection of the calling thread is in a transaction or is broken.
        can_write: Whether the storage can be written to now. Under ``drain()``, it may share the job's transaction.
        is_replay_in_block: Whether the code that a read-only replay runs has opened a transaction in this thread.
    """

    before_job: Callable[[], None] | None = None
    after_job: Callable[[], None] | None = None
    loop_resumed: Callable[[], None] = lambda: None
    thread_ended: Callable[[], None] | None = None
    user_thread_ended: Callable[[], None] | None = None
    bind_schema: Callable[[Callable[..., Any]], Callable[..., Any]] | None = None
    get_schema: Callable[[], str | None] = lambda: None
    enter_schema: Callable[[str | None], AbstractContextManager[object]] = lambda _: _NO_CONTEXT
    job_started: Callable[[JobContext], None] | None = None
    job_finished: Callable[[Job, StoredOutcome | None, float], None] | None = None
    wants_start: Callable[[], bool] = lambda: True
    wants_outcome: Callable[[str], bool] = lambda kind: False
    attempt_failed: Callable[[Job, Retried | Failed | Frozen, BaseException], None] | None = None
    around_attempt: Callable[[Job], AbstractContextManager[object]] = lambda job: _NO_CONTEXT
    follow_url_rule: Callable[[str], None] | None = None
    lease_lost: Callable[[Job], None] | None = None
    jobs_enqueued: Callable[[Sequence[NewJob], Sequence[Inserted]], None] | None = None
    jobs_cancelled: Callable[[Sequence[int]], None] | None = None
    around_async: Callable[[], AbstractAsyncContextManager[None]] | None = None
    around_process: Callable[[Run, float], AbstractContextManager[bool]] = lambda *_: nullcontext(True)
    get_process_limit: Callable[[Run], float] = lambda _: math.inf
    set_position: Callable[[int], None] = lambda _: None
    before_process: Callable[[socket.socket], None] = lambda _: None
    connections_need_reset: Callable[[], bool] | None = None
    can_write: Callable[[], bool] = lambda: True
    is_replay_in_block: Callable[[], bool] = lambda: False
    watch_transactions: Callable[[], Sequence[WatchedTransaction]] | None = None
    watch_callbacks: Callable[[], Sequence[WatchedCallbacks]] = tuple
    is_sensitive: Callable[[str, Callable[..., Any], str], bool] = lambda *_: False
    django_values: DjangoValues | None = None
    find_block: Callable[[], WatchBlock | None] = lambda: None
    describe_instance: Callable[[Any], Any] = lambda instance: instance
    load_instance: Callable[..., Any] = lambda reference, **_: reference
