"""Workflows: groups of jobs with dependencies between them.

A member with dependencies stays ``held`` until the transaction that finishes its last dependency.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from typing import Any

from asgiref.sync import sync_to_async

from django_belay import conf
from django_belay._api.async_wrappers import make_async
from django_belay.contract.job import NewJob
from django_belay.contract.refusals import recurring
from django_belay.contract.workflow_graph import check_ignore, topological_order
from django_belay.exceptions import InvalidWorkflow
from django_belay.jobs import JobFunction
from django_belay.workflows._calls import AnyCall, Call, ForeignCall, as_call, call, call_kind
from django_belay.workflows._handle import Group, WorkflowHandle, WorkflowStatus, check_text

__all__ = [
    "Call",
    "ForeignCall",
    "Node",
    "Workflow",
    "WorkflowHandle",
    "WorkflowStatus",
    "aget",
    "call",
    "call_kind",
    "get",
]


@dataclass(frozen=True, slots=True, eq=False)
class Node:
    """A workflow member, as returned by ``Workflow.add()``. Pass it in the ``deps`` of other members."""

    workflow: Workflow
    name: str
    deps: tuple[str, ...]
    ignore: tuple[str, ...]

    def __repr__(self) -> str:
        return f"<Node {self.name}>"


class Workflow(Group):
    """A graph of jobs to enqueue together. Nothing is stored until you call ``enqueue()``.

    A relative ``run_after`` and a ``unique`` time window count from the call of ``enqueue()``.

    Args:
        name: A readable prefix for the generated ID.
        id: An ID to use instead of a generated one. It must be unique among workflows and batches.
    """

    def __init__(self, name: str | None = None, *, id: str | None = None) -> None:
        self.name = None if name is None else check_text("name", name)
        super().__init__(name, id)
        self._now = conf.clock().now()
        self._nodes: dict[str, Node] = {}
        self._rows: list[NewJob] = []

    def add(
        self,
        name: str,
        job: JobFunction[..., Any] | AnyCall,
        /,
        *args: Any,
        deps: Collection[Node | str] | Node | str = (),
        ignore: Collection[str] | str = (),
        **kwargs: Any,
    ) -> Node:
        """Add a job to the workflow and return its node.

        Args:
            name: The member's name, which must be unique in the workflow.
            job: A job function, or the result of ``using()``, ``call()`` or ``call_kind()``.
            *args: Positional arguments for the job function.
            deps: The members that must succeed first, as nodes or names. A name can be added later.
            ignore: ``"failed"``, ``"cancelled"`` or both, to run this member even if a dependency finishes
                in that state. By default, the member is then cancelled.
            **kwargs: Keyword arguments for the job function.

        Raises:
            InvalidWorkflow: The name is already in use, or ``deps`` or ``ignore`` is invalid.
            InvalidInput: The arguments do not match the job's signature.
        """
        check_text("Member name", name)
        if name in self._nodes:
            raise recurring(InvalidWorkflow(f"The workflow already has a member named {name!r}."))
        node = Node(self, name, self._dep_names(name, deps), check_ignore(name, ignore))
        member = as_call(job, args, kwargs)
        row = member.row(self._now, path=f"{name}.input")
        self._note_member(name, member.options)
        self._rows.append(
            replace(
                row,
                workflow_id=self._id,
                wf_name=name,
                wf_deps=node.deps,
                wf_ignore=node.ignore,
                state="held" if node.deps else "ready",
            )
        )
        self._nodes[name] = node
        return node

    def check(self) -> list[str]:
        """Validate the workflow and return its member names in dependency order.

        Raises:
            InvalidWorkflow: The workflow is empty, or has an unknown dependency or a cycle.
        """
        if not self._nodes:
            raise recurring(InvalidWorkflow("The workflow has no members. Call add() first."))
        return topological_order({name: node.deps for name, node in self._nodes.items()})

    def enqueue(self) -> WorkflowHandle:
        """Enqueue all members atomically, in the current transaction, and return the workflow's handle.

        Raises:
            InvalidWorkflow: ``check()`` failed, or the ID or a member's unique key is already in use.
        """
        self.check()
        return WorkflowHandle(self._insert(self._rows))

    async def aenqueue(self) -> WorkflowHandle:
        """Async variant of ``enqueue()``."""
        return await sync_to_async(self.enqueue)()

    def _dep_names(self, name: str, deps: Collection[Node | str] | Node | str) -> tuple[str, ...]:
        dependencies = (deps,) if isinstance(deps, Node | str) else deps
        names = dict.fromkeys(self._dep_name(name, dep) for dep in dependencies)
        if name in names:
            raise recurring(InvalidWorkflow(f"Member {name!r} depends on itself."))
        return tuple(names)

    def _dep_name(self, name: str, dep: Node | str) -> str:
        if isinstance(dep, str):
            return dep
        if not isinstance(dep, Node):
            raise recurring(
                InvalidWorkflow(f"Dependencies of {name!r} must be nodes or names, got {dep!r:.60}.")
            )
        if dep.workflow is not self:
            raise recurring(
                InvalidWorkflow(f"Member {name!r} depends on {dep.name!r}, which is in another workflow.")
            )
        return dep.name

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes.values())

    def __len__(self) -> int:
        return len(self._nodes)

    def __repr__(self) -> str:
        return f"<Workflow {self._id}: {len(self)} members>"


def get(workflow_id: str) -> WorkflowHandle:
    """Return the handle of an existing workflow, enqueued by any SDK, or raise ``WorkflowNotFound``."""
    handle = WorkflowHandle(check_text("id", workflow_id))
    handle.status()
    return handle


aget = make_async(get)
