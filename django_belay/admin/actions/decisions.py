"""Find the approval decisions that a fork would reuse. Where that cannot be checked, assume that it would."""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from django.db.models import F

from django_belay import client
from django_belay.contract.envelope import decode_or_opaque
from django_belay.contract.job import Job as JobRow
from django_belay.contract.job import Step as StepRow
from django_belay.contract.names import spawn_step
from django_belay.exceptions import JobNotFound
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job, Step
from django_belay.records.messages import CONTINUED, get_first_id, read_link
from django_belay.records.replacement import find_original_id
from django_belay.records.reserved import ANSWER

#: Limits on the jobs that are read one by one, and on those that are searched together.
MAX_PREDECESSORS: Final = 20
MAX_SEARCHED: Final = 10_000


def count_undecided(steps: Sequence[StepRow]) -> int:
    """Return the number of records before the first decision of the job, or of a child job that it spawned."""
    decided = _filter_decided([pk for step in steps for pk in _get_children(step)])
    for index, step in enumerate(steps):
        if step.name.startswith(ANSWER) or decided.intersection(_get_children(step)):
            return index
    return len(steps)


def find_decided_predecessor(job: JobRow) -> int | None:
    """Return the ID of another job whose decision may have led to this one. A fork never runs that job again."""
    rows, earlier = [job], list[int]()
    for row in rows:
        for dependency_id, state in _list_dependencies(row):
            if state != "succeeded":  # It may not have asked yet.
                return dependency_id
            earlier.append(dependency_id)
        origin_id = find_original_id(row.meta)
        for pk in filter(None, (row.parent_id, read_link(row)[1], origin_id)):
            if len(rows) > MAX_PREDECESSORS:
                return pk
            try:
                # A fork has copies of the records that it kept, so its original's do not count.
                steps = [] if pk == origin_id else client.get_steps(pk)
                rows.append(client.get_row(pk))
            except JobNotFound:
                return pk
            if any(step.name.startswith(ANSWER) for step in steps):
                return pk
            for children in map(_get_children, steps):
                if get_first_id(row) in children:
                    break
                earlier += children
    return min(_filter_decided(earlier), default=None)


def _get_children(step: StepRow) -> list[int]:
    ids = decode_or_opaque(step.value) if step.name.startswith(spawn_step("")) else None
    return ids if isinstance(ids, list) else []


def _list_dependencies(job: JobRow) -> Iterator[tuple[int, str | None]]:
    """Yield the ID and state of each direct or indirect dependency. One that is not found has the job's ID."""
    if not job.wf_deps:
        return
    rows = Job.objects.filter(workflow_id=job.workflow_id).order_by()
    members = {
        row[0]: row[1:] for row in rows.values_list("wf_name", "pk", "state", "wf_deps")[:MAX_SEARCHED]
    }
    names, seen = list(job.wf_deps), set(job.wf_deps)
    for name in names:
        pk, state, dependencies = members.get(name, (job.id, None, ()))
        yield pk, state
        names += set(dependencies) - seen
        seen.update(dependencies)


def _filter_decided(ids: Collection[int]) -> set[int]:
    """Return the jobs that have a decision, or a descendant with one, or that were pruned or have continued."""
    if not ids or len(ids) > MAX_SEARCHED:
        return set(ids)
    wait_for_index()
    roots = {
        pk: pk for pk in Job.objects.filter(pk__in=ids).exclude(result=CONTINUED).values_list("pk", flat=True)
    }
    decided, level = set(ids) - roots.keys(), list(roots)
    while level:
        answers = Step.objects.filter(job_id__in=level, name__startswith=ANSWER).order_by()
        decided.update(roots[pk] for pk in answers.values_list("job_id", flat=True).distinct())
        children = Job.objects.filter(parent_id__in=level, parent_id__lt=F("pk")).order_by()
        found = dict(children.values_list("pk", "parent_id")[:MAX_SEARCHED])
        roots |= {pk: roots[parent_id] for pk, parent_id in found.items()}
        if len(roots) > MAX_SEARCHED:
            return set(ids)
        level = list(found)
    return decided
