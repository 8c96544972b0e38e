"""Erase everything that has some tags, such as a customer's work.

One pass deletes the schedules, cancels the unfinished jobs, erases the finished ones and then reports what remains. A
job that is running or being cleaned up remains, so the caller repeats the pass until nothing does.

Cancelling a job can undo work or fail another job. Such a job is *spared* unless the caller asks for it, and so is
its whole unfinished tree, because cancelling any part of that would reach it. A job is erased with all its links, so
one that has continued for another customer is never cancelled or erased here. Only a person can choose it, by its ID.

A job that a tagged job has merely enqueued is never cancelled either. It is erased once it needs no retry.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, islice
from typing import Final, NamedTuple

from django_belay import conf
from django_belay._api.cron_job import get_meta, get_settings_schedules
from django_belay._api.erasure import erase_tagged_traces
from django_belay._api.tags import resolve_tags
from django_belay.conf import tenants
from django_belay.contract.actions import Cancel, Dismiss, Erase
from django_belay.contract.error_entry import is_dismissed
from django_belay.contract.job import Job
from django_belay.contract.state import is_terminal
from django_belay.db import storage_for_client
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.enqueueing.rows import collect_meta
from django_belay.engine.enqueueing.tags import Tagger
from django_belay.exceptions import ConfigurationError
from django_belay.records.cleanup import NEEDED
from django_belay.records.compensations import has_work_to_undo
from django_belay.records.erasure import ERASED
from django_belay.records.messages import has_continued
from django_belay.records.reserved import LATER_TAG, SEVERAL_TAGS, TAG_PART
from django_belay.records.tags import get_tags, has_part, has_tags, with_enqueued
from django_belay.records.tenancy import get_schema
from django_belay.registry import registry
from django_belay.storage.base import Controlled, CronRow, JobFilter
from django_belay.storage.base.ancestry import Ancestry
from django_belay.storage.base.continuations import read_last_links
from django_belay.storage.base.erasure import Leftover, find_leftovers
from django_belay.storage.base.reads import iter_jobs, read_outlines

from .relatives import has_other_tags, read_descendants
from .risks import find_cleanups
from .selections import execute, plan
from .tagging import find_untagged
from .values import Item, Request, Risk

CANCEL_REASON: Final = "its data is being erased"
#: The most untagged jobs that are counted.
MAX_UNTAGGED: Final = 1_000
_SEVERAL_TAGS: Final = "it also has data with other tags. To lose that too, erase it by its ID"
_UNFINISHED: Final = "a job with the tags enqueued it, and it is unfinished. It is never cancelled here"
_FAILED: Final = "a job with the tags enqueued it, and it has failed. Retry it, or erase it by its ID"


class Remainder(NamedTuple):
    """A job or a schedule that still has data, or may have.

    Attributes:
        key: A job's ID or a schedule's name.
        is_spared: Whether ``cancel_all`` would include the job.
    """

    key: int | str
    reason: str
    is_spared: bool = False


class TagErasure:
    """One pass. Call its methods in order, and exhaust each result.

    Args:
        cancel_all: Also cancel the jobs that would be spared. A cleanup is never cancelled.
        is_plan: Change nothing, and yield what would be done.

    Attributes:
        has_matches: Whether any job or schedule has the tags, even if it had been erased before.
        leftovers: What others need or own, and therefore stays. It doesn't make the erasure incomplete.
    """

    def __init__(self, tags: Mapping[str, object], *, cancel_all: bool, is_plan: bool) -> None:
        client = storage_for_client()
        if not is_plan and client.session.is_in_callers_transaction():
            raise ConfigurationError(
                "Erasing by tag cannot run inside a transaction, because it commits in batches. "
                "Move the call out of the atomic() block."
            )
        self._storage, self._tags = client.storage, resolve_tags(tags)
        self._cancel_all, self._is_plan, self._run = cancel_all, is_plan, plan if is_plan else execute
        self._wider = with_enqueued(self._tags)
        self.has_matches = False
        self.leftovers: list[Leftover] = []
        self._remainders: dict[int | str, Remainder] = {}
        #: In a plan, the jobs that would be finished or erased by now.
        self._cancelled: dict[int, Item] = {}
        self._erased: set[int] = set()
        #: For each selected job that waits for an extension's tasks, their unique keys.
        self._awaited: dict[int, list[str]] = {}

    def delete_schedules(self, delete: Callable[[str], None]) -> Iterator[str]:
        """Yield the name of each schedule that is deleted. This comes first, so that none adds a job.

        ``delete`` is ``schedules.delete()``, which loads the scheduler and so can't be imported here.
        """
        configured = get_settings_schedules(reads_database=True)
        for row in self._storage.list_crons():
            if not (row.is_pause_row and row.name in configured) and self._has_tags(row):
                self.has_matches = True
                if not self._is_plan:
                    delete(row.name)
                yield row.name
        for name, entry in configured.items():
            if self._has_tags(entry):
                self._note(name, "it is not stored, so remove it where it is defined")

    def _has_tags(self, entry: CronRow) -> bool:
        """Return whether a schedule's jobs get the tags. What ``META`` captures from this caller doesn't count."""
        definition, meta = registry.find(entry.kind), get_meta(entry)
        meta = {**(definition.options.meta if definition else {}), **meta}
        captured = {}
        if schema := get_schema(meta):
            with tenants.use_schema(schema):  # The project may capture the schema under a name of its own.
                captured = {
                    key: one for key, one in collect_meta(conf.meta_sources()).items() if one == schema
                }
        input = entry.input if isinstance(entry.input, dict) else {}
        tags = Tagger(definition, captured | meta, conf.get(), captured=captured).derive(
            input, with_parts=True
        )
        if not tags:
            self._note(entry.name, "its input can't be decrypted, so it may have the tags")
        elif has_part(tags, self._tags) and not has_tags(tags, self._tags):
            self._note(entry.name, "its input also has other values, so remove this one from it")
        return has_tags(tags, self._tags)

    def cancel_jobs(self) -> Iterator[Item]:
        """Yield an item for each job that is cancelled, or asked to stop."""
        unfinished = (job for job in self._iter_selected() if not is_terminal(job.state))
        jobs = {job.id: job for job in unfinished if not self._is_enqueued(job)}
        for pk, risk in find_cleanups(self._storage, list(jobs.values())):
            self._note(pk, f"it is cleaning up after job {risk.job_id}")
            del jobs[pk]
        shared = {pk for pk, job in jobs.items() if has_other_tags(self._storage, job, self._tags)}
        for pk in shared:
            self._note(pk, Risk("other_tags").reason)
        if self._cancel_all:
            request = Request(Cancel(reason=CANCEL_REASON), is_group=False, accepted={"undoes_ancestor"})
        else:
            request = Request(Cancel.automatically(CANCEL_REASON), is_group=True)
            for pk, reason in self._find_spared(jobs, shared).items():
                self._note(pk, reason, is_spared=True)
                del jobs[pk]
        for item in self._run(request, sorted(jobs.keys() - shared)):
            if item.done:
                self._cancelled[item.job_id] = item
                yield item
            elif item.risk:
                self._note(item.job_id, str(item.reason), is_spared=item.code == "undoes_ancestor")

    def _find_spared(self, jobs: Mapping[int, Job], shared: set[int]) -> dict[int, str]:
        """Return the reason to spare each of the unfinished jobs that has one."""
        storage, live = self._storage, [job for job in jobs.values() if not job.cancel_requested]
        ancestry, spared = Ancestry(storage, live), dict(self._find_dependents(jobs))
        descendants = read_descendants(storage, live)
        for job in live:
            parent = ancestry.rows.get(job.parent_id or 0)
            below = (one for one in descendants[job.id] if not is_terminal(one.state))
            if job.id in shared:
                spared[job.id] = Risk("other_tags").reason
            elif job.id not in self._awaited and any(
                LATER_TAG + name in get_tags(job.meta) for name in self._tags
            ):
                spared[job.id] = "only a later call in its message has the tags, and others may follow it"
            elif job.parent_id and not (parent and self._is_selected(parent)):
                spared[job.id] = f"its parent, job {job.parent_id}, is outside the selection"
            elif other := next((one for one in below if not self._is_selected(one)), None):
                spared[job.id] = f"its descendant, job {other.id}, is outside the selection"
        for pk, steps in read_outlines(storage, (job.id for job in live)):
            if has_work_to_undo(steps) or any(step.name == NEEDED for step in steps):
                spared[pk] = "cancelling it would undo its work"
        spared |= {job.id: "it is frozen" for job in live if job.state == "paused"}

        # Each tree is named by its highest unfinished job.
        live_ids = {job.id for job in live}
        lines = {job.id: [job.id, *(one.id for one in ancestry.list_ancestors(job))] for job in live}
        roots = {pk: [one for one in line if one in live_ids][-1] for pk, line in lines.items()}
        causes = {roots[pk]: pk for pk in sorted(spared.keys() & live_ids, reverse=True)}
        spared = {
            pk: spared.get(pk) or f"it belongs to the same work as job {causes[root]}"
            for pk, root in roots.items()
            if root in causes
        }
        for pk in live_ids & self._awaited.keys():
            tasks = filter(None, map(storage.find_by_unique_key, self._awaited[pk]))
            if task := next((one for one in tasks if one.id in spared or not self._is_selected(one)), None):
                spared.setdefault(pk, f"it waits for job {task.id}, which is not to be cancelled")
        return spared

    def _find_dependents(self, jobs: Mapping[int, Job]) -> Iterator[tuple[int, str]]:
        """Yield the workflow members whose cancellation would cancel a job outside the selection."""
        for workflow_id in {job.workflow_id for job in jobs.values() if job.workflow_id}:
            members = [job for job in self._storage.workflow_jobs(workflow_id) if not is_terminal(job.state)]
            by_name = {job.wf_name: job for job in members if job.id in jobs}
            needing = [job for job in members if job.id not in jobs]
            for job in needing:
                for name in () if "cancelled" in job.wf_ignore else job.wf_deps:
                    if (needed := by_name.pop(name, None)) is not None:
                        needing.append(needed)
                        yield needed.id, f"job {job.id} depends on it, and is not to be cancelled"

    def erase_jobs(self) -> Iterator[Item]:
        """Yield an item for each job that is erased."""
        jobs, again, children = list[Job](), set[int](), list[Job]()
        problems, keys, waiters = list[Job](), dict[int, str | None](), dict[str | None, int]()
        for job in self._iter_selected():
            self.has_matches = True
            if not is_terminal(job.state) and job.id not in self._cancelled:
                waiters |= dict.fromkeys(self._awaited.get(job.id, ()), job.id)
            if self._is_enqueued(job) and job.state not in ("succeeded", "cancelled") and job.input != ERASED:
                self._note(job.id, _FAILED if job.state == "failed" else _UNFINISHED)
                continue
            if is_terminal(job.state) and job.input != ERASED:
                jobs.append(replace(job, input={}, result=None))  # There may be many.
                keys[job.id] = job.unique_key
            if job.state == "failed" and not is_dismissed(job.errors):
                problems.append(job)
            if is_terminal(job.state) and job.parent_id and job.errors:
                children.append(job)
        # An ancestor outside the selection keeps a recorded error until it has finished.
        ancestry = Ancestry(self._storage, children)
        for job in children:
            outside = [row for row in ancestry.list_rows(job) if not self._is_selected(row)]
            if outside and job.input == ERASED:
                again.add(job.id)
                jobs.append(job)
            unfinished = next((row for row in outside if not is_terminal(row.state)), None)
            if unfinished and job.state != "succeeded":
                self._note(job.id, f"job {unfinished.id} is unfinished, and may have recorded its error")
        needed = dict(self._find_retried([job for job in jobs if job.id in keys and self._is_enqueued(job)]))
        for pk in (pk for pk, key in keys.items() if key in waiters):
            needed[pk] = f"job {waiters[keys[pk]]} is unfinished, and will read its outcome"
        for pk, reason in needed.items():
            self._note(pk, reason)
        jobs = [job for job in jobs if job.id not in needed]
        leftovers = find_leftovers(self._storage, jobs)
        for item in self._run(Request(Erase(), is_group=True, tags=self._tags), [job.id for job in jobs]):
            if item.done and item.job_id not in again:
                self._erased.add(item.job_id)
                yield item
            elif not item.done and item.state is not None:
                self._note(item.job_id, str(item.reason))
        self.leftovers = [one for one in leftovers if one.key not in self._remainders]
        # An erased job can't be retried, so its failure would be reported, and kept, indefinitely.
        erased = [job.id for job in problems if job.input == ERASED or job.id in self._erased]
        list(self._run(Request(Dismiss(), is_group=True), erased))
        if self._is_plan:
            yield from self._plan_cancelled()

    def _find_retried(self, jobs: Sequence[Job]) -> Iterator[tuple[int, str]]:
        """Yield the jobs that have a failed ancestor or fellow member, which stays and may be retried."""

        def list_failed(others: Sequence[Job]) -> list[int]:
            failed = (one for one in others if one.state == "failed" and one.input != ERASED)
            return [one.id for one in failed if not self._is_selected(one)]

        ancestry, workflow_ids = Ancestry(self._storage, jobs), {job.workflow_id for job in jobs}
        members = {one: list_failed(self._storage.workflow_jobs(one)) for one in workflow_ids if one}
        for job in jobs:
            if ids := list_failed(ancestry.list_ancestors(job)) or members.get(job.workflow_id or ""):
                yield job.id, f"job {ids[0]} has failed, and a retry needs it. Retry that job, or erase it"

    def _plan_cancelled(self) -> Iterator[Item]:
        """Yield an item for each job that would have finished as soon as it was cancelled."""
        for pk, item in self._cancelled.items():
            if not (item.requested or item.has_cleanup):
                self._erased.add(pk)
                yield Item(result=Controlled(job_id=pk, state="cancelled"))

    def list_remainders(self) -> list[Remainder]:
        """Read the selection again, so that a job that has arrived meanwhile counts too."""
        for job in self._iter_selected():
            if job.input != ERASED and job.id not in self._erased:
                if job.id in self._cancelled or job.cancel_requested:
                    self._note(job.id, "it has yet to stop and clean up")
                else:
                    self._note(job.id, "it was enqueued or has changed during the erasure")
        for job in self._iter_several():
            if job.input != ERASED and job.id not in self._erased and self._has_part(job):
                self._note(job.id, _SEVERAL_TAGS)
        self.has_matches |= bool(self._remainders)
        if not (self._is_plan or self._remainders):
            erase_tagged_traces(self._wider)
        return sorted(self._remainders.values(), key=lambda one: (isinstance(one.key, int), one.key))

    def _iter_several(self) -> Iterator[Job]:
        for name in self._tags:
            yield from iter_jobs(self._storage, JobFilter(tag_digests={name: [SEVERAL_TAGS]}))

    def _has_part(self, job: Job) -> bool:
        """Return whether a job may have the tags among others. The values of its own lists aren't stored."""
        input = job.input if isinstance(job.input, dict) else {}
        own = Tagger(registry.find(job.kind), job.meta, conf.get()).derive(input, with_parts=True)
        parts = {name: None for name in own if name.startswith(TAG_PART)}
        return not own or has_part(get_tags(job.meta) | parts, self._tags)

    def count_untagged(self) -> int:
        """Count the jobs that may belong to the selection, but that no tag can find."""
        return sum(1 for _ in islice(find_untagged(self._storage), MAX_UNTAGGED))

    def _iter_selected(self) -> Iterator[Job]:
        """Yield the last link of each job of which any link has the tags, except for a job that is calling.

        This includes the jobs that those have enqueued. Then yield the jobs that an extension has added to wait for any.
        """
        caller = current_job_run.get()
        seen, continued = {caller.job.id} if caller else set(), []
        keys = set[str | None]()
        # An enqueued job that waits for the caller can't finish before the erasure does, and needs its children.
        above = Ancestry(self._storage, [caller.job]).list_ancestors(caller.job) if caller else []
        seen.update(job.id for job in above if self._is_enqueued(job))
        callers, shared = set(seen), filter(self._is_enqueued, self._iter_several())
        for job in chain(iter_jobs(self._storage, JobFilter(tag_digests=self._wider)), shared):
            if job.parent_id in callers and self._is_enqueued(job):
                continue
            if has_continued(job):
                continued.append(job.id)
            elif job.id not in seen:
                seen.add(job.id)
                keys.add(job.unique_key)
                yield job
        for last in read_last_links(self._storage, continued).values():
            if last.id not in seen:
                seen.add(last.id)
                keys.add(last.unique_key)
                yield last
        for extension in registry.extensions if any(keys) else ():
            for job, awaited in extension.iter_waiters(self._storage):
                if job.id in seen:
                    self._awaited[job.id] = awaited
                elif not keys.isdisjoint(awaited):
                    self._awaited[job.id] = awaited
                    yield job

    def _is_selected(self, job: Job) -> bool:
        return has_tags(get_tags(job.meta), self._tags)

    def _is_enqueued(self, job: Job) -> bool:
        """Return whether a job has the tags only because a job that has them enqueued it, or one that it comes from."""
        tags = get_tags(job.meta)
        return has_part(tags, self._wider) and not has_part(tags, self._tags)

    def _note(self, key: int | str, reason: str, *, is_spared: bool = False) -> None:
        self._remainders.setdefault(key, Remainder(key, reason, is_spared))
