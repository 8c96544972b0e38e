"""The interface through which an integration runs another framework's tasks as jobs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING

from django_belay.contract.job import Job

if TYPE_CHECKING:
    from django_belay.registry import JobDefinition, JobOptions
    from django_belay.storage.base import CronRow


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

    @abstractmethod
    def get_schedules(self) -> Mapping[str, CronRow]:
        """Return the framework's schedules by name."""

    @abstractmethod
    def start_worker(self) -> None:
        """Prepare this process to run the tasks."""

    @abstractmethod
    def on_claim(self, definition: JobDefinition, job: Job, now: datetime) -> JobOptions:
        """Return the options of a claimed job's run, or raise ``Snooze``."""
