"""Find the jobs on which an action could lose, undo or repeat work as a side effect. A group skips them."""

from collections.abc import Container, Iterator, Sequence
from itertools import takewhile

from django_belay.contract.actions import Action, Cancel, Dismiss, Erase, Reschedule, Retry, Unfreeze
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.state import is_terminal
from django_belay.records.cleanup import Cancellation, find_own_children, is_settled
from django_belay.records.compensations import has_work_to_undo
from django_belay.records.erasure import ERASED
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import FOLLOWED
from django_belay.records.succession import get_replacing_id, was_successor
from django_belay.records.tags import TagDigests
from django_belay.records.unfreezing import is_frozen_by_handler, is_rerun_refused
from django_belay.storage.base import Storage
from django_belay.storage.base.ancestry import Ancestry
from django_belay.storage.base.erasure import find_owing, find_spreads
from django_belay.storage.base.reads import read_outlines

from .forecast import get_parked_state
from .relatives import has_other_tags, read_descendants
from .undone_work import find_undone_work
from .values import Risk


def find_risks(
    storage: Storage,
    action: Action,
    jobs: Sequence[Job],
    group: Container[int] = (),
    *,
    root_id: int | None = None,
    tags: TagDigests | None = None,
) -> dict[int, Risk]:
    """Return the risks of applying an action to the jobs, by ID.

    Args:
        group: The IDs of the whole selection.
        root_id: For a retry, an ancestor that the person has chosen. Neither it nor its own ancestors count.
        tags: The tags by which the jobs were found.
    """
    match action:
        case Retry() | Unfreeze():
            replaced = dict(_find_replaced(storage, jobs) if root_id is None else ())
            risks = find_undone_work(storage, jobs, root_id=root_id)
            for job in filter(is_frozen_by_handler, jobs if isinstance(action, Unfreeze) else ()):
                if job.id in risks and risks[job.id].code == "handler_step":
                    risks[job.id] = risks[job.id]._replace(
                        way_out="fork" if is_rerun_refused(job.errors) else "retry"
                    )
            return risks | replaced
        case Reschedule():
            return {job.id: Risk("waiting") for job in jobs if get_parked_state(storage, job) == "awaiting"}
        case Cancel():
            risks = dict(_find_undone_ancestors(storage, jobs, group)) | dict(find_cleanups(storage, jobs))
            if action.tree and not action.automatic:  # An automatic cancellation spares them.
                risks.update(_find_cleanups_below(storage, jobs))
            return risks
        case Dismiss():
            return dict(find_cleanups(storage, jobs))
        case Erase():
            jobs = [job for job in jobs if job.input != ERASED]
            risks = dict(
                [*_find_copies(storage, jobs), *_find_needed(storage, jobs), *find_cleanups(storage, jobs)]
            )
            risks |= {pk: Risk("owed_undo", pk) for pk in find_owing(storage, jobs)}
            return risks | {
                job.id: Risk("other_tags") for job in jobs if tags and has_other_tags(storage, job, tags)
            }
    return {}


def find_cleanups(storage: Storage, jobs: Sequence[Job]) -> Iterator[tuple[int, Risk]]:
    """Yield the unsettled cleanup jobs, and the jobs that a cleanup has spawned, with their descendants."""
    jobs = [job for job in jobs if not is_settled(job)]
    ancestry = Ancestry(storage, jobs)
    rows = (row for row in ancestry.rows.values() if row.input != ERASED)
    aborted = [row.id for row in rows if row.state in Retry.states or row.cancel_requested]
    earlier_children = {pk: find_own_children(steps) for pk, steps in read_outlines(storage, aborted)}

    def find_owner(row: Job) -> int | None:
        if cancellation := Cancellation.handled_by(row.kind, row.unique_key):
            return cancellation.job_id
        earlier = earlier_children.get(row.parent_id or 0)
        return None if earlier is None or get_first_id(row) in earlier else row.parent_id

    for job in jobs:
        if owner_id := next(filter(None, map(find_owner, (job, *ancestry.list_rows(job)))), None):
            yield job.id, Risk("owed_undo", owner_id)


def _find_replaced(storage: Storage, jobs: Sequence[Job]) -> Iterator[tuple[int, Risk]]:
    """Yield the jobs that a newer call has cancelled or followed. They would now run after it, with older arguments."""
    for job in jobs:
        if job.state in Retry.states and (
            newer_id := get_replacing_id(job.errors) or _find_newer(storage, job)
        ):
            yield job.id, Risk("replaced", newer_id)


def _find_newer(storage: Storage, job: Job) -> int | None:
    """Return the ID of a replacing call that has come after one that it did not cancel."""
    if not (job.unique_key and was_successor(job)):
        return None
    signal = storage.find_signal([job_scope(job.id), job_scope(get_first_id(job))], FOLLOWED)
    return int(signal.payload) if signal else None


def _find_cleanups_below(storage: Storage, jobs: Sequence[Job]) -> Iterator[tuple[int, Risk]]:
    for pk, descendants in read_descendants(storage, jobs).items():
        unfinished = [job for job in descendants if not is_terminal(job.state)]
        if found := next(find_cleanups(storage, unfinished), None):
            yield pk, found[1]


def _find_undone_ancestors(
    storage: Storage, jobs: Sequence[Job], group: Container[int]
) -> Iterator[tuple[int, Risk]]:
    """Yield the jobs whose cancellation can reach an ancestor that is not selected and has work to undo."""
    jobs = [job for job in jobs if not is_terminal(job.state)]
    ancestry = Ancestry(storage, jobs)
    live = {row.id for row in ancestry.rows.values() if not (is_terminal(row.state) or row.cancel_requested)}
    outside = (pk for pk in live if pk not in group)
    at_stake = {pk for pk, steps in read_outlines(storage, outside) if has_work_to_undo(steps)}
    for job in jobs:
        line = takewhile(live.__contains__, (row.id for row in ancestry.list_rows(job)))
        if ancestor_id := next(filter(at_stake.__contains__, line), None):
            yield job.id, Risk("undoes_ancestor", ancestor_id)


def _find_needed(storage: Storage, jobs: Sequence[Job]) -> Iterator[tuple[int, Risk]]:
    """Yield the succeeded jobs whose parent, its cleanup or their workflow is unfinished."""
    jobs = [job for job in jobs if job.state == "succeeded"]
    rows = list(Ancestry(storage, jobs).rows.values())
    parents = {row.id for row in rows if not is_terminal(row.state)}.union(find_owing(storage, rows))
    workflows = set(filter(storage.has_open_member, {job.workflow_id for job in jobs if job.workflow_id}))
    for job in jobs:
        if job.parent_id in parents or job.workflow_id in workflows:
            yield job.id, Risk("result_needed")


def _find_copies(storage: Storage, jobs: Sequence[Job]) -> Iterator[tuple[int, Risk]]:
    """Yield the jobs whose data another job must keep for now. Once they are erased, no search finds them again."""
    for pk, spread in find_spreads(storage, jobs).items():
        if spread.remaining:
            yield pk, Risk("copy_remains", spread.remaining[0].job_id)
