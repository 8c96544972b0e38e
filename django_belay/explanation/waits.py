"""What unfinished jobs are waiting for.

The workflow list explains many jobs at once, and a job's page explains one. Both read these facts here, so that they
agree.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cached_property, reduce
from operator import or_
from typing import Any, Final

from django.db.models import Q

from django_belay._api.timezones import to_utc
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.models import Job, Signal
from django_belay.records.reserved import WAIT_LIST

from .requests import read_requests
from .timers import Delay, read_delays

#: For a job with more dependencies than this, the whole workflow is counted instead of looking up each name.
MAX_NAME_LOOKUPS: Final = 200
#: Maximum number of names or jobs in a list.
MAX_LISTED: Final = 20


class Waits:
    """A reader that loads each fact on first use, with one query for all its jobs. The facts are keyed by job ID.

    Args:
        jobs: Model instances of one database.
        with_payloads: Whether the prompts of approval requests may be read.
    """

    def __init__(self, jobs: Sequence[Any], *, now: datetime, with_payloads: bool) -> None:
        self._jobs = jobs
        self._now = now
        self._with_payloads = with_payloads

    @cached_property
    def delays(self) -> Mapping[int, Delay]:
        """The timer or rate limit that keeps each job from being due."""
        return read_delays([job for job in self._jobs if job.ready_at and to_utc(job.ready_at) > self._now])

    @cached_property
    def signals(self) -> Mapping[int, Sequence[str]]:
        """The names of the signals that each job's await columns stand for."""
        names = {job.pk: [job.await_name] if job.await_name else [] for job in self._jobs}
        several = {job_scope(job.pk): job.pk for job in self._jobs if job.await_name == ANY_SIGNAL}
        signals = Signal.objects.using(self._using).filter(scope__in=list(several), name=WAIT_LIST)
        wait_lists = dict(signals.values_list("scope", "payload"))
        return names | {job_id: sorted(wait_lists.get(scope) or ()) for scope, job_id in several.items()}

    @cached_property
    def requests(self) -> Mapping[int, Mapping[str, str]]:
        """The approval requests among each job's first ``MAX_LISTED`` signals, with their prompts if there are any."""
        names = {job_id: signals[:MAX_LISTED] for job_id, signals in self.signals.items()}
        return read_requests(names, self._using, with_prompts=self._with_payloads)

    @cached_property
    def dependencies(self) -> Mapping[int, Mapping[str, str | None]]:
        """The states of each held member's first ``MAX_NAME_LOOKUPS`` dependencies. A missing one has ``None``."""
        held = [job for job in self._jobs if job.state == "held" and job.workflow_id and job.wf_deps]
        if not held:
            return {}
        wanted = (Q(workflow_id=job.workflow_id, wf_name__in=job.wf_deps[:MAX_NAME_LOOKUPS]) for job in held)
        members = Job.objects.using(self._using).filter(reduce(or_, wanted)).order_by()
        states = {
            (workflow_id, name): state
            for workflow_id, name, state in members.values_list("workflow_id", "wf_name", "state")
        }
        return {
            job.pk: {name: states.get((job.workflow_id, name)) for name in job.wf_deps[:MAX_NAME_LOOKUPS]}
            for job in held
        }

    @property
    def _using(self) -> str:
        return str(self._jobs[0]._state.db)
