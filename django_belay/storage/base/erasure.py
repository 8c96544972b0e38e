"""Erase jobs together with what was copied from them.

=====================================  =====================================================================
Where a job's data is                  What erasing does
=====================================  =====================================================================
Its links, steps, events and signals   The backend erases them.
Its ancestors                          The backend removes its errors (``records/copied_errors.py``).
Their cleanup jobs and forks           The same, and a fork loses its copy of the result. These are *holders*.
Its handlers, cleanup jobs and forks   They are erased, with their own. These are *copies*.
The handlers of its ancestors          Those that were given an error are copies too.
The stored state of its Celery task    It is deleted. ``Extension.on_erase()`` covers Celery's copies of it.
The signals of its workflow            They are deleted with the last member.
The signals of other scopes it read    They stay, because other jobs may wait for them. These are *leftovers*.
What its ancestors did with its error  The same, because that is their own data.
=====================================  =====================================================================

Reports and warnings name only steps, kinds and IDs, and a dependent reads a result from the job's own row. Copies are
found through reserved keys and names of records, which erasing keeps, so it can be repeated.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import batched
from typing import Final, NamedTuple

from django_belay.contract import envelope
from django_belay.contract.actions import Erase, Retry
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import Job, Step
from django_belay.contract.names import job_scope, parse_job_scope, workflow_scope
from django_belay.contract.state import is_terminal
from django_belay.records.cleanup import NEEDED, Cancellation, find_current_keys, is_settled
from django_belay.records.compensations import list_compensations
from django_belay.records.copied_errors import may_have_failed
from django_belay.records.copies import is_handler, read_source_id
from django_belay.records.erasure import ERASED
from django_belay.records.messages import get_first_id
from django_belay.records.replacement import FORKED
from django_belay.records.reserved import AWAIT, CELERY_TASK, CHILD, CLEANUP, INBOX_SCOPE, WAIT_LIST
from django_belay.records.retry_reasons import SIDE_EFFECT_REASON
from django_belay.records.step_history import unwrap
from django_belay.records.tenancy import add_tenant_scopes, get_schema, to_public_scope
from django_belay.records.wait_record import decode_wait_list, subscription_scope
from django_belay.storage.base import Controlled, Storage
from django_belay.storage.base.ancestry import Ancestry
from django_belay.storage.base.continuations import list_link_ids, read_last_links
from django_belay.storage.base.reads import BATCH, read_outlines
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

OWED_REASON: Final = SIDE_EFFECT_REASON + " lose the cleanup that job {job_id} still needs"
#: Erasing a failed child changes its ancestors, and the journal's owner answers nobody else during a request.
_REQUEST_SIZE: Final = 25


def find_owing(storage: Storage, jobs: Iterable[Job]) -> Iterator[int]:
    """Yield the IDs of the aborted jobs whose cleanup has yet to read their history."""
    aborted = {job.id: job for job in jobs if job.state in Retry.states}
    for pk, steps in read_outlines(storage, aborted):
        job, names = aborted[pk], {step.name for step in steps}
        latest = Cancellation.latest(pk, job.errors)
        is_replayed = job.state == "cancelled" and NEEDED in names
        is_compensated = bool(list_compensations(steps))
        if not (is_replayed or is_compensated):
            continue
        cleanups = filter(None, map(storage.find_by_unique_key, find_current_keys(pk, job.errors, steps)))
        if (
            (is_replayed and latest.handled_step not in names)
            or (is_compensated and latest.abort_step not in names)
            or not all(map(is_settled, cleanups))
        ):
            yield pk


@dataclass(slots=True)
class Spread:
    """The other jobs that have a job's data.

    Attributes:
        copies: The jobs to erase with it.
        holders: The jobs that lose only their copies of its outcome.
        remaining: A refusal for each job that must keep the data for now.
    """

    copies: list[Job] = field(default_factory=list)
    holders: list[Job] = field(default_factory=list)
    remaining: list[Controlled] = field(default_factory=list)


def find_spreads(storage: Storage, jobs: Sequence[Job]) -> dict[int, Spread]:
    """Return the spread of each finished job, given its last link. Each generation of relatives costs a few queries."""
    jobs = [job for job in jobs if is_terminal(job.state)]
    ancestry = Ancestry(storage, jobs)
    graph = _Graph(storage, [*jobs, *ancestry.rows.values()])
    return {job.id: graph.find_spread(job, ancestry.list_rows(job)) for job in jobs}


class Leftover(NamedTuple):
    """An ancestor's ID or a scope that may still have the data of an erased job, and that isn't erased with it."""

    key: int | str
    job_id: int

    def __str__(self) -> str:
        if isinstance(self.key, str):
            return (
                f"The scope {self.key!r} keeps its signals, which job {self.job_id} read and others may need"
            )
        return f"Job {self.key} keeps its own data, which may repeat the error of job {self.job_id}"


def find_leftovers(storage: Storage, jobs: Sequence[Job]) -> list[Leftover]:
    """Return what erasing some finished jobs together would leave, given their last links."""
    ancestry, ids = Ancestry(storage, jobs), {job.id for job in jobs}
    found: dict[int | str, int] = {}
    recovered = {job.parent_id or 0 for job in jobs if job.errors and job.state == "succeeded"}
    outlines = dict(read_outlines(storage, recovered & ancestry.rows.keys()))
    for job in jobs:
        steps = ((step.name, step.value) for step in outlines.get(job.parent_id or 0, ()))
        if (rows := ancestry.list_rows(job)) and may_have_failed(job, rows[0], steps):
            above = (one for one in ancestry.list_ancestors(job) if one.input != ERASED)
            found |= {one.id: job.id for one in above if one.id not in ids}
    scopes = {scope: pk for pk, read, _ in _iter_waits(storage, jobs) for scope in read}
    for scope in _list_erased_workflows(storage, jobs):
        scopes.pop(scope, None)
    found |= {to_public_scope(scope): pk for scope, pk in scopes.items() if storage.list_signals(scope)}
    return [Leftover(key, pk) for key, pk in found.items()]


def _iter_waits(storage: Storage, jobs: Sequence[Job]) -> Iterator[tuple[int, set[str], bool]]:
    """Yield the ID of each link, the shared scopes in which it has read or awaited a signal, and whether it waited."""
    links = {pk: job for job in jobs for pk in list_link_ids(storage, job)}
    for pk, steps in read_outlines(storage, links):
        waits = [unwrap(envelope.decode_or_opaque(one.value)) for one in steps if one.name.startswith(AWAIT)]
        job = links[pk]
        scopes = {one.get("scope") for one in waits if isinstance(one, dict)}
        scopes.update(add_tenant_scopes(filter(None, [job.await_scope]), get_schema(job.meta)))
        shared = (one for one in scopes if isinstance(one, str) and not one.startswith(INBOX_SCOPE))
        yield pk, {one for one in shared if parse_job_scope(one) not in links}, bool(waits)


def _list_erased_workflows(storage: Storage, jobs: Sequence[Job]) -> list[str]:
    """Return the scopes of the workflows of which only these jobs have yet to be erased."""
    ids = {job.id for job in jobs}
    return [
        workflow_scope(workflow_id)
        for workflow_id in {job.workflow_id for job in jobs if job.workflow_id}
        if not storage.has_open_member(workflow_id)
        and all(one.id in ids or one.input == ERASED for one in storage.workflow_jobs(workflow_id))
    ]


def _clear_signals(storage: Storage, jobs: Sequence[Job]) -> None:
    """Delete the signals of the jobs' workflows, and the subscriptions of their last waits, which name a scope."""
    for scope in _list_erased_workflows(storage, jobs):
        for signal in storage.list_signals(scope):
            storage.clear_signal(scope, signal.name)
    for pk in (pk for pk, _, has_waited in _iter_waits(storage, jobs) if has_waited):
        stored = storage.find_signal([job_scope(pk)], WAIT_LIST)
        wait = decode_wait_list(stored.payload) if stored else None
        for scope, name, _ in wait.list_signals() if wait else ():
            storage.clear_signal(subscription_scope(scope, name), str(pk))


def erase(storage: Storage, job_ids: Sequence[int], now: datetime) -> list[Controlled]:
    """Erase jobs, and return their results followed by those of their copies.

    The copies go first, so that the search that found a job finds it again after an interruption.
    """
    jobs = read_last_links(storage, job_ids)
    spreads = find_spreads(storage, list(jobs.values()))
    others = {result.job_id: result for spread in spreads.values() for result in spread.remaining}
    for pk, spread in spreads.items():
        for result in spread.remaining:
            message = "Job %s keeps data of job %s for now (%s). Erase job %s again later."
            logger.warning(message, result.job_id, pk, result.reason, pk)
    copies = {job.id: job for spread in spreads.values() for job in spread.copies}
    erased = list((copies | {job.id: job for job in jobs.values() if job.id in spreads}).values())
    for leftover in find_leftovers(storage, erased):
        logger.warning("%s.", leftover)
    _clear_signals(storage, erased)
    others |= _erase_rows(storage, sorted(copies.keys() - {job.id for job in jobs.values()}), now)

    results, holders = {}, {pk: spreads[job.id].holders for pk, job in jobs.items() if job.id in spreads}
    for pk in (pk for pk in job_ids if holders.get(pk)):
        results[pk] = storage.erase_child(pk, [job.id for job in holders[pk]], now=now)
    results |= _erase_rows(storage, [pk for pk in job_ids if pk not in results], now)
    for pk, job in jobs.items():
        if results[pk].done and job.unique_key and job.unique_key.startswith(CELERY_TASK):
            _clear_task_state(storage, job.unique_key)
    return [*map(results.__getitem__, job_ids), *(one for pk, one in others.items() if pk not in results)]


def _erase_rows(storage: Storage, ids: Sequence[int], now: datetime) -> dict[int, Controlled]:
    return {
        result.job_id: result
        for batch in batched(ids, _REQUEST_SIZE, strict=False)
        for result in storage.control(Erase(), list(batch), now=now)
    }


def _clear_task_state(storage: Storage, scope: str) -> None:
    for signal in storage.list_signals(scope):
        if isinstance(signal.payload, dict) and "data" in signal.payload:  # A revocation has none.
            storage.clear_signal(scope, signal.name)


class _Graph:
    """The handlers, cleanup jobs and forks of some jobs, and theirs in turn."""

    def __init__(self, storage: Storage, jobs: Sequence[Job]) -> None:
        self._copies = defaultdict[int, list[Job]](list)
        #: The child jobs whose outcomes each fork has kept.
        self._outcomes = defaultdict[int, set[int]](set)
        seen: set[int] = set()
        while level := {job.id: job for job in jobs if job.id not in seen}:
            seen.update(level)
            jobs = self._read_level(storage, level)
        self._owing = set(find_owing(storage, (job for copies in self._copies.values() for job in copies)))

    def _read_level(self, storage: Storage, level: Mapping[int, Job]) -> list[Job]:
        owners = defaultdict[int, list[int]](list)
        for job in level.values():
            for pk in list_link_ids(storage, job):
                owners[pk].append(job.id)
        sources = {
            job.id: read_source_id(job.unique_key) or 0
            for batch in batched(owners, BATCH, strict=False)
            for job in storage.find_copies(list(batch))
        }
        for pk, steps in read_outlines(storage, owners):
            sources |= dict.fromkeys(_list_ids(steps, FORKED), pk)
            for owner in owners[pk]:
                self._outcomes[owner].update(_list_ids(steps, CHILD))
        found = read_last_links(storage, list(sources))
        for pk, job in found.items():
            for owner in owners[sources[pk]]:
                self._copies[owner].append(job)
        return list(found.values())

    def find_spread(self, job: Job, ancestors: Sequence[Job]) -> Spread:
        spread, seen = Spread(), {job.id}
        copies = list(self._copies[job.id])
        lineage, sources = {get_first_id(one) for one in (job, *ancestors)}, list(ancestors)
        for source in sources:
            for other in self._copies[source.id]:
                if is_handler(other):
                    copies += [other] if _may_have_error(other, job) else []
                elif other.id not in seen and self._may_hold(other, job, lineage):
                    seen.add(other.id)
                    sources.append(other)
                    spread.holders.append(other)
        spread.remaining = [_refuse(one) for one in spread.holders if not is_terminal(one.state)]
        for other in copies:
            if other.id in seen:
                continue
            seen.add(other.id)
            if not is_terminal(other.state) or (other.id in self._owing and other.input != ERASED):
                spread.remaining.append(_refuse(other))
            else:
                spread.copies += [other] if other.input != ERASED else []
                copies += self._copies[other.id]
        return spread

    def _may_hold(self, other: Job, job: Job, lineage: set[int]) -> bool:
        """Return whether a fork or a cleanup job of an ancestor has read a job's result or error."""
        if other.kind.startswith(CLEANUP):
            return bool(job.errors) and other.input != ERASED
        return not self._outcomes[other.id].isdisjoint(lineage if job.errors else {get_first_id(job)})


def _may_have_error(handler: Job, child: Job) -> bool:
    """Return whether an ancestor's handler was given an error, and that may repeat the one of a child job."""
    if not child.errors or handler.inserted_at < child.inserted_at or not isinstance(handler.input, dict):
        return False
    return handler.input == ERASED or is_encrypted(handler.input) or bool(handler.input.get("error"))


def _refuse(job: Job) -> Controlled:
    if not is_terminal(job.state):
        return Controlled.refused(job.id, job.state)
    return Controlled(job_id=job.id, state=job.state, reason=OWED_REASON.format(job_id=job.id))


def _list_ids(steps: Iterable[Step], prefix: str) -> list[int]:
    suffixes = (step.name.removeprefix(prefix) for step in steps if step.name.startswith(prefix))
    return [int(suffix) for suffix in suffixes if suffix.isdecimal()]
