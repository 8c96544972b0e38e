"""Loading a workflow or a job tree as nodes and edges."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from django_belay.admin.formatting import get_member_name
from django_belay.explanation.states import (
    count_states,
    get_display_state,
    read_most_urgent,
    with_display_state,
)
from django_belay.models import Job

#: Maximum number of jobs loaded. In larger graphs, the jobs in the most urgent states are loaded.
MAX_NODES: Final = 1_000
#: Maximum number of descendant levels loaded. Each level is queried separately.
MAX_DEPTH: Final = 8

COLUMNS: Final = (
    "id", "kind", "state", "parent_id", "wf_name", "wf_deps", "attempt", "max_attempts",
    "inserted_at", "started_at", "finished_at", "ready_at", "spent_usd_micros", "unique_key",
)  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A graph node that represents one job, a group of similar jobs or a missing dependency.

    Attributes:
        key: An identifier that is unique within the graph.
        name: The display name.
        jobs: The jobs represented. Empty for a missing dependency.
    """

    key: str
    name: str
    jobs: Sequence[Job] = ()

    @property
    def state(self) -> str | None:
        """The display state of the node's jobs, or ``None`` for a missing dependency."""
        return get_display_state(self.jobs[0]) if self.jobs else None


@dataclass(frozen=True, slots=True, kw_only=True)
class JobGraph:
    """The jobs of a workflow or job tree, as a graph.

    Attributes:
        edges: Pairs of node keys, from dependency to dependent or from parent to child.
        counts: Job counts by display state, including the members and children that were not loaded.
        is_truncated: Whether some jobs were not loaded.
        has_uncounted: Whether those have descendants that ``counts`` lacks.
    """

    nodes: Sequence[Node]
    edges: Sequence[tuple[str, str]]
    counts: Mapping[str, int] = field(default_factory=dict)
    is_truncated: bool = False
    has_uncounted: bool = False

    @property
    def total(self) -> int:
        return sum(self.counts.values())


def read_workflow(workflow_id: str) -> JobGraph:
    """Load a workflow's jobs and their dependencies."""
    members = Job.objects.in_workflow(workflow_id)
    counts = count_states(members)
    is_truncated = sum(counts.values()) > MAX_NODES
    in_order = with_display_state(members).only(*COLUMNS).order_by("id")
    jobs = read_most_urgent(members, COLUMNS, MAX_NODES) if is_truncated else list(in_order)
    # If a name is duplicated, the newest job wins, as it does in settlement.
    key_by_name = {job.wf_name: str(job.pk) for job in jobs if job.wf_name}
    nodes = [
        Node(key=str(job.pk), name=get_member_name(job) if job.wf_name else job.kind, jobs=[job])
        for job in jobs
    ]
    edges = []
    missing: dict[str, None] = {}
    for job in jobs:
        for dep in job.wf_deps:
            if dep not in key_by_name and dep not in missing:
                is_truncated = is_truncated or len(missing) == MAX_NODES
                if is_truncated:
                    continue  # The dependency may exist among the jobs that were not loaded.
                missing[dep] = None
            edges.append((key_by_name.get(dep, f"gone:{dep}"), str(job.pk)))
    nodes += [Node(key=f"gone:{name}", name=name) for name in missing]
    return JobGraph(nodes=nodes, edges=edges, counts=counts, is_truncated=is_truncated)


def read_tree(root: Job) -> JobGraph:
    """Load a job and its descendants, level by level."""
    by_id = {root.pk: root}
    counts: Counter[str] = Counter([get_display_state(root)])
    generation, is_truncated, has_uncounted = [root.pk], False, False
    for _depth in range(MAX_DEPTH):
        children = Job.objects.filter(parent_id__in=generation)
        counts.update(count_states(children))
        capacity = MAX_NODES - len(by_id)
        rows = read_most_urgent(children, COLUMNS, capacity + 1)
        # Skip jobs that are already loaded, in case bad data contains a cycle.
        unseen = [job for job in rows[:capacity] if job.pk not in by_id]
        by_id.update((job.pk, job) for job in unseen)
        generation = [job.pk for job in unseen]
        if len(rows) > capacity:
            is_truncated = True
            left_out = children.exclude(pk__in=generation).values("pk")
            has_uncounted = has_uncounted or Job.objects.filter(parent_id__in=left_out).exists()
        if not generation:
            break
    else:
        has_uncounted = has_uncounted or Job.objects.filter(parent_id__in=generation).exists()
    jobs = [by_id[pk] for pk in sorted(by_id)]
    return JobGraph(
        nodes=[
            Node(key=str(job.pk), name=f"{job.kind.rpartition('.')[2]} {job.pk}", jobs=[job]) for job in jobs
        ],
        edges=[
            (str(job.parent_id), str(job.pk)) for job in jobs if job.parent_id in by_id and job.pk != root.pk
        ],
        counts=counts,
        is_truncated=is_truncated or has_uncounted,
        has_uncounted=has_uncounted,
    )


def condense(graph: JobGraph, *, limit: int) -> JobGraph:
    """Try to reduce the graph to ``limit`` nodes by merging similar jobs, then by hiding succeeded ones."""
    if len(graph.nodes) <= limit:
        return graph
    merged = _merge_similar(graph)
    if len(merged.nodes) <= limit:
        return merged
    remaining = [node for node in graph.nodes if node.state != "succeeded"]
    keys = {node.key for node in remaining}
    edges = [edge for edge in graph.edges if keys.issuperset(edge)]
    return _merge_similar(replace(graph, nodes=remaining, edges=edges)) if remaining else merged


def _merge_similar(graph: JobGraph) -> JobGraph:
    """Merge nodes that have the same kind, state, predecessors and successors."""
    predecessors: defaultdict[str, list[str]] = defaultdict(list)
    successors: defaultdict[str, list[str]] = defaultdict(list)
    for source, target in graph.edges:
        successors[source].append(target)
        predecessors[target].append(source)
    groups: defaultdict[Any, list[Node]] = defaultdict(list)
    for node in graph.nodes:
        kind = node.jobs[0].kind if node.jobs else node.key
        signature = (kind, node.state, frozenset(predecessors[node.key]), frozenset(successors[node.key]))
        groups[signature].append(node)
    merged_key = {node.key: group[0].key for group in groups.values() for node in group}
    nodes = [
        replace(group[0], jobs=[job for node in group for job in node.jobs]) for group in groups.values()
    ]
    edges = dict.fromkeys((merged_key[source], merged_key[target]) for source, target in graph.edges)
    return replace(graph, nodes=nodes, edges=list(edges))
