"""The jobs of a workflow, and the children of a job, as nodes and edges."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from django.db.models import Count, QuerySet

from django_belay.admin.detail.queries import ATTENTION, attention_first
from django_belay.models import Job

#: Jobs that a picture has at most; of more, those are read that ask for a look first.
MAX_NODES: Final = 1_000
#: Generations below a job that are read, each by one query.
MAX_DEPTH: Final = 8

COLUMNS: Final = (
    "id", "kind", "state", "parent_id", "wf_name", "wf_deps", "attempt", "max_attempts",
    "inserted_at", "started_at", "finished_at", "ready_at", "spent_usd_micros", "unique_key",
)  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A node of the picture: a job, several that are alike, or a name without a job.

    Attributes:
        key: Names it within the picture.
        name: What a reader knows it by.
        jobs: One, or those that are folded into it; empty where the row is gone.
    """

    key: str
    name: str
    jobs: Sequence[Job] = ()

    @property
    def state(self) -> str | None:
        """``None`` where the row is gone."""
        return self.jobs[0].state if self.jobs else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Family:
    """Jobs that hang together.

    Attributes:
        edges: Keys of nodes: from what comes first to what needs it.
        counts: Of all jobs by state, those that were not read among them.
        is_cut: Whether there are more jobs than were read.
    """

    nodes: Sequence[Node]
    edges: Sequence[tuple[str, str]]
    counts: Mapping[str, int] = field(default_factory=dict)
    is_cut: bool = False

    @property
    def total(self) -> int:
        return sum(self.counts.values())


def read_workflow(workflow_id: str) -> Family:
    """The members of a workflow and what they depend on."""
    members = Job.objects.in_workflow(workflow_id)
    counts = _counts(members)
    is_cut = sum(counts.values()) > MAX_NODES
    jobs = list(_some(members, MAX_NODES) if is_cut else members.only(*COLUMNS).order_by("id"))
    # Of a name that stands twice the newest row speaks, as in settlement.
    named = {job.wf_name: str(job.pk) for job in jobs if job.wf_name}
    nodes = [Node(key=str(job.pk), name=job.wf_name or job.kind, jobs=[job]) for job in jobs]
    edges = []
    gone: dict[str, None] = {}
    for job in jobs:
        for dep in job.wf_deps:
            if dep not in named and dep not in gone:
                is_cut = is_cut or len(gone) == MAX_NODES
                if is_cut:
                    continue  # it may be there, unread
                gone[dep] = None
            edges.append((named.get(dep, f"gone:{dep}"), str(job.pk)))
    nodes += [Node(key=f"gone:{name}", name=name) for name in gone]
    return Family(nodes=nodes, edges=edges, counts=counts, is_cut=is_cut)


def read_tree(root: Job) -> Family:
    """A job and what it spawned, generation by generation."""
    found = {root.pk: root}
    counts: Counter[str] = Counter([root.state])
    generation, is_cut = [root.pk], False
    for _depth in range(MAX_DEPTH):
        children = Job.objects.filter(parent_id__in=generation)
        counts.update(_counts(children))
        room = MAX_NODES - len(found)
        rows = list(_some(children, room + 1))
        is_cut = is_cut or len(rows) > room
        # A parent that is its own grandchild is no row of ours, and no reason to go round for ever.
        fresh = [job for job in rows[:room] if job.pk not in found]
        found.update((job.pk, job) for job in fresh)
        generation = [job.pk for job in fresh]
        if not generation:
            break
    jobs = [found[pk] for pk in sorted(found)]
    return Family(
        nodes=[
            Node(key=str(job.pk), name=f"{job.kind.rpartition('.')[2]} {job.pk}", jobs=[job]) for job in jobs
        ],
        edges=[
            (str(job.parent_id), str(job.pk)) for job in jobs if job.parent_id in found and job.pk != root.pk
        ],
        counts=counts,
        is_cut=is_cut,
    )


def condensed(family: Family, *, most: int) -> Family:
    """The family in at most ``most`` nodes, as far as that goes without saying anything wrong.

    Jobs that are alike share a node; if that is not enough, those that succeeded are left out.
    """
    if len(family.nodes) <= most:
        return family
    found = _folded(family)
    if len(found.nodes) <= most:
        return found
    left = [node for node in family.nodes if node.state != "succeeded"]
    keys = {node.key for node in left}
    edges = [edge for edge in family.edges if keys.issuperset(edge)]
    return _folded(replace(family, nodes=left, edges=edges)) if left else found


def _folded(family: Family) -> Family:
    """Jobs that are alike in one node: same kind and state, same ways in and out."""
    before: defaultdict[str, list[str]] = defaultdict(list)
    after: defaultdict[str, list[str]] = defaultdict(list)
    for one, other in family.edges:
        after[one].append(other)
        before[other].append(one)
    groups: defaultdict[Any, list[Node]] = defaultdict(list)
    for node in family.nodes:
        kind = node.jobs[0].kind if node.jobs else node.key
        alike = (kind, node.state, frozenset(before[node.key]), frozenset(after[node.key]))
        groups[alike].append(node)
    stands_for = {node.key: group[0].key for group in groups.values() for node in group}
    nodes = [
        replace(group[0], jobs=[job for node in group for job in node.jobs]) for group in groups.values()
    ]
    edges = dict.fromkeys((stands_for[one], stands_for[other]) for one, other in family.edges)
    return replace(family, nodes=nodes, edges=list(edges))


def attention(jobs: Iterable[Job]) -> list[Job]:
    """Jobs that failed or wait for a person, the worst first."""
    ranks = {state: rank for rank, state in enumerate(ATTENTION)}
    return sorted(jobs, key=lambda job: (ranks.get(job.state, -1), job.pk))


def _some(jobs: QuerySet[Any], most: int) -> QuerySet[Any]:
    return jobs.only(*COLUMNS).order_by(attention_first(), "id")[:most]


def _counts(jobs: QuerySet[Any]) -> dict[str, int]:
    groups = jobs.order_by().values("state").annotate(count=Count("pk"))
    return {group["state"]: group["count"] for group in groups}
