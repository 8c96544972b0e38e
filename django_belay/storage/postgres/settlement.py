"""Release or cancel held workflow members when their dependencies finish (§8.3).

Settlement is planned before the job rows are locked, to determine which rows to lock, and confirmed after.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import lru_cache

from django_belay.contract import transition
from django_belay.contract.outcome import Changes
from django_belay.contract.settlement import Member, Settlement, settle
from django_belay.contract.state import State, is_terminal
from django_belay.exceptions import Contended
from django_belay.storage.postgres.changes import JobRow
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Reply, Rows, Transaction


@dataclass(slots=True)
class SettlementPlan:
    """The settlement that a transition will perform if the rows are unchanged once locked.

    The workflow locks are already held, so no other conforming writer can finish, hold or settle these
    members. The members that actually change are therefore a subset of ``moved``.
    """

    written: Mapping[int, State] = field(default_factory=dict)
    members: Mapping[str, Mapping[int, Member]] = field(default_factory=dict)
    parents: Mapping[int, int] = field(default_factory=dict)
    settlement: Settlement = field(default_factory=Settlement)

    @property
    def moved(self) -> tuple[int, ...]:
        """The members that may be released or cancelled. Their rows must be locked too."""
        return self.settlement.releases + self.settlement.dooms

    @property
    def moved_parents(self) -> set[int]:
        """The parents of the members that may finish. Their signal scopes must be locked too."""
        return {self.parents[job_id] for job_id in self.moved if job_id in self.parents}


@lru_cache(maxsize=4096)
def _get_blockers(workflow_id: str) -> dict[str, str]:
    """Return the dependency that this process last found unfinished, for each member that has a long list of them.

    ``affected_members.sql`` checks it again under the workflow's lock, so an outdated one costs only a search. The key
    is the version of the member's row, so the name is always among that row's dependencies.
    """
    return {}


def send_affected(transaction: Transaction, finished: Mapping[int, State], workflows: Iterable[str]) -> Reply:
    """Queue a read of the held members that jobs finishing in these states affect, and of their dependencies."""
    if not finished:
        return list
    blockers: dict[str, str] = {}
    for workflow_id in workflows:
        blockers |= _get_blockers(workflow_id)
    params = {"ids": list(finished), "states": list(finished.values()), "blockers": json_text(blockers)}
    reply = transaction.send("affected_members", params)

    def read_members() -> Rows:
        rows = reply()
        for workflow_id, *_, blocker in rows:
            if blocker:
                _get_blockers(workflow_id).update([blocker])
        return [row[:-1] for row in rows if not row[-1]]

    return read_members


def plan_settlement(
    transaction: Transaction,
    rows: Mapping[int, JobRow],
    changes: Mapping[int, Changes],
    *,
    workflows: Collection[str],
    read_ahead: tuple[Mapping[int, State], Reply],
) -> SettlementPlan:
    """Plan the settlement of ``changes``, reading only the affected members where possible.

    Args:
        workflows: Workflows to read in full regardless of the changes.
        read_ahead: The argument and result of an earlier :func:`send_affected`, used if it guessed correctly.
    """
    written = _get_new_states(rows, changes)
    reheld = [job_id for job_id, state in written.items() if state == "held"]
    read_in_full = {str(rows[job_id].workflow_id) for job_id in reheld} | set(workflows)
    finished = {pk: state for pk, state in written.items() if rows[pk].workflow_id not in read_in_full}
    read_in_part = {str(rows[job_id].workflow_id) for job_id in finished}
    loaded = _read_affected(transaction, finished, read_in_part, written, read_ahead)
    if loaded is None:
        read_in_full |= read_in_part
        loaded = _MemberSet()
    if read_in_full:
        params = {"workflow_ids": sorted(read_in_full), "reheld": reheld}
        loaded.add(transaction.run("workflow_members", params))
    return SettlementPlan(written, loaded.members, loaded.parents, _settle(loaded.members, written))


def confirm_settlement(
    plan: SettlementPlan, rows: Mapping[int, JobRow], changes: Mapping[int, Changes], *, now: datetime
) -> dict[int, Changes]:
    """Return the changes to the workflow members that ``changes`` releases or cancels.

    Raises:
        Contended: A writer that ignores the workflow lock changed a row after planning. Retry the transition.
    """
    written = _get_new_states(rows, changes)
    if not written.items() <= plan.written.items():
        raise Contended("A workflow member changed before it could be locked. Retry the operation.")
    settlement = plan.settlement if written == plan.written else _settle(plan.members, written)
    result: dict[int, Changes] = {}
    for job_id in settlement.releases + settlement.dooms:
        row = rows.get(job_id)
        if row is None or (job_id not in written and row.state != "held"):
            continue
        held = changes.get(job_id, transition.HELD)
        is_doomed = job_id in settlement.dooms
        result[job_id] = transition.doom(held, now=now) if is_doomed else transition.release(held)
    return result


def _get_new_states(rows: Mapping[int, JobRow], changes: Mapping[int, Changes]) -> dict[int, State]:
    """Return the new states of the workflow members that finish or are held again."""
    return {
        job_id: change.state
        for job_id, change in changes.items()
        if rows[job_id].workflow_id is not None and (is_terminal(change.state) or change.state == "held")
    }


# If more members than this finish at once, as when a workflow is cancelled, read the whole workflow.
MAX_FINISHED = 500
# If cancellation cascades through more levels of dependents than this, read the whole workflow.
MAX_DEPTH = 3


@dataclass(slots=True)
class _MemberSet:
    """Workflow members by workflow ID and job ID, and their parents' IDs."""

    members: dict[str, dict[int, Member]] = field(default_factory=dict)
    parents: dict[int, int] = field(default_factory=dict)

    def add(self, rows: Rows) -> None:
        """Merge a query's result, keeping any dependencies that are already loaded."""
        for workflow_id, job_id, name, state, deps, ignore, parent_id in rows:
            known = self.members.setdefault(workflow_id, {})
            if job_id not in known or not known[job_id].deps:
                known[job_id] = Member(
                    job_id=job_id, name=name, state=state, deps=tuple(deps), ignore=tuple(ignore)
                )
            if parent_id is not None:
                self.parents[job_id] = parent_id


def _read_affected(
    transaction: Transaction,
    finished: dict[int, State],
    workflows: Collection[str],
    written: Mapping[int, State],
    read_ahead: tuple[Mapping[int, State], Reply],
) -> _MemberSet | None:
    """Read the held members that the finished jobs affect, and their dependencies.

    Repeat for members that will be cancelled, since they affect their own dependents. Return ``None`` if the
    whole workflow should be read instead.
    """
    loaded = _MemberSet()
    guess, reply = read_ahead
    for _ in range(MAX_DEPTH):
        if len(finished) > MAX_FINISHED:
            return None
        loaded.add(reply() if finished == guess else send_affected(transaction, finished, workflows)())
        doomed = _settle(loaded.members, written).dooms
        if finished.keys() >= set(doomed):
            return loaded
        finished = finished | dict.fromkeys(doomed, "cancelled")
    return None


def _settle(workflows: Mapping[str, Mapping[int, Member]], written: Mapping[int, State]) -> Settlement:
    releases: list[int] = []
    dooms: list[int] = []
    for members in workflows.values():
        settlement = settle(
            replace(member, state=written[job_id]) if job_id in written else member
            for job_id, member in members.items()
        )
        releases.extend(settlement.releases)
        dooms.extend(settlement.dooms)
    return Settlement(releases=tuple(releases), dooms=tuple(dooms))
