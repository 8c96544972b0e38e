"""Internal. The interface through which an integration runs another framework's tasks as jobs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Literal

from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import Awaiting

if TYPE_CHECKING:
    from django_belay._api.cron_job import HostedSchedule
    from django_belay.records.tags import Tags
    from django_belay.registry import JobDefinition, JobOptions
    from django_belay.storage.base import Storage

WorkerState = Literal["starting", "ready", "stopping", "stopped"]


class Extension(ABC):
    """Runs the tasks of another framework. An instance adds itself to ``registry.extensions``.

    The framework finds its own tasks and decides whether they run again. Their jobs therefore cannot be
    replayed, their ``max_attempts`` is only an upper bound, and their isolated processes are reused.

    Attributes:
        name: The framework's name, for messages.
    """

    name: str

    @abstractmethod
    def load(self) -> None:
        """Register the tasks. This is called whenever they may be needed, but not when Django starts."""

    @abstractmethod
    def get_queues(self) -> Mapping[str, int]:
        """Return the queues that the tasks are routed to, with the default limit of each."""

    def get_added_queues(self) -> Collection[str]:
        """Return the queues that the project added during ``start_worker()``, which ``--queue`` does not exclude."""
        return ()

    @abstractmethod
    def get_schedules(
        self, names: Collection[str] | None, *, reads_database: bool
    ) -> Mapping[str, HostedSchedule]:
        """Return all or the named schedules that the framework fires, optionally with those in its own tables."""

    @abstractmethod
    def start_worker(self, *, max_rss_bytes: int | None = None) -> None:
        """Prepare this process to run the tasks. ``max_rss_bytes`` limits the reuse of isolated processes."""

    @abstractmethod
    def start_process(self) -> None:
        """Prepare an isolated process, before it is given its first task."""

    @abstractmethod
    def on_worker_state(self, state: WorkerState, storage: Storage) -> None:
        """Report each state of ``belay_worker`` once, in the supervisor. Only "stopped" may block."""

    @abstractmethod
    def on_claim(self, definition: JobDefinition, job: Job, now: datetime) -> JobOptions:
        """Return the options of a claimed job's run, or raise ``Snooze``."""

    @abstractmethod
    def get_revocation_signal(self, job: Job) -> Awaiting:
        """Return the signal that exists if a task has been revoked. The worker process polls for it."""

    @abstractmethod
    def on_cancel(self, job: Job) -> None:
        """Tell the framework that a task's job was cancelled on request. Errors are logged."""

    @abstractmethod
    def get_kind(self, task: object) -> str | None:
        """Return the kind of a task's jobs, or ``None`` if the object is not one of the framework's tasks."""

    @abstractmethod
    def get_unique_key(self, task_id: str) -> str:
        """Return the unique key of the job that has the framework's task ID."""

    @abstractmethod
    def find_inherited_tags(self, storage: Storage, job: Job, pending: Mapping[int, Tags]) -> Tags:
        """Return the tags of the tasks whose results a stored task was given. ``pending`` overrides stored tags."""

    @abstractmethod
    def add_later_tags(self, job: Job, tags: Tags) -> Tags:
        """Return a stored task's tags, with those of the other calls whose arguments it holds."""

    @abstractmethod
    def on_tagged(self, storage: Storage, job: Job, tags: Tags) -> None:
        """Note the tags that a stored task is about to get. Tasks are tagged oldest first."""

    @abstractmethod
    def iter_waiters(self, storage: Storage) -> Iterator[tuple[Job, list[str]]]:
        """Yield each job that the framework added to wait for some tasks, with the unique keys of those.

        It is enqueued before them, so it can't inherit their tags. Erasing by tag includes it with any of them.
        """

    @abstractmethod
    def on_erase(self, jobs: Sequence[Job]) -> None:
        """Erase what the framework has copied from some finished jobs, which may be of any kind."""

    @abstractmethod
    def describe_arguments(self, input: JSON) -> dict[str, str] | None:
        """Return the ``args`` and ``kwargs`` in a job's input as text, or ``None`` if it has neither."""

    @abstractmethod
    def describe_event(self, payload: JSON) -> str | None:
        """Return a description of an event that the extension recorded, or ``None`` for any other."""
