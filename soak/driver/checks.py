"""The wire contract's 13 soak checks (§10, §11) and this project's additional checks.

Each check returns the number of items it examined and a list of violations.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from .repeats import check_repeats
from .rows import TERMINAL, Job, Snapshot
from .values import read_value

#: The error recorded for an attempt whose lease expired.
LEASE_EXPIRED: Final = "lease_expired"
#: The maximum number of violations to report per check.
MAX_REPORTED: Final = 5


@dataclass(frozen=True, slots=True)
class CheckResult:
    name: str
    checked: int
    violations: list[str]

    @property
    def passed(self) -> bool:
        """Whether the check examined at least one item and found no violations."""
        return bool(self.checked) and not self.violations


def run_checks(snapshot: Snapshot, checks: Mapping[str, Check] | None = None) -> list[CheckResult]:
    """Run the given checks, or else all of this module's, starting with those of the contract."""
    results = []
    for name, check in (checks or CHECKS).items():
        try:
            checked, violations = check(snapshot)
        except Exception as error:  # Data that crashes a check is also a violation.
            checked, violations = 1, [f"the check raised {error!r}"]
        results.append(CheckResult(name, checked, violations))
    return results


Findings = tuple[int, list[str]]
Check = Callable[[Snapshot], Findings]


def _quiescence(snapshot: Snapshot) -> Findings:
    """Check that every job finished."""
    unfinished = [
        f"job {job.id} ({job.kind}) is {job.state}"
        for job in snapshot.jobs.values()
        if job.state not in TERMINAL
    ]
    return len(snapshot.jobs), unfinished


def _lost_jobs(snapshot: Snapshot) -> Findings:
    lost = [
        f"job {entry.job_id} ({entry.kind}) is missing"
        for entry in snapshot.ledger
        if entry.job_id not in snapshot.jobs
    ]
    return len(snapshot.ledger), lost


def _results(kind: str) -> Check:
    def check(snapshot: Snapshot) -> Findings:
        violations, count = [], 0
        for entry in snapshot.ledger:
            job = snapshot.jobs.get(entry.job_id)
            if entry.kind != kind or job is None:
                continue
            count += 1
            value = read_value(job.result)
            if job.state != "succeeded" or value != entry.expected:
                violations.append(
                    f"job {job.id} is {job.state} with {value!r:.80}, expected {entry.expected!r:.80}"
                )
        return count, violations

    return check


def _step(snapshot: Snapshot) -> Findings:
    """Check the results of step jobs, and that no step was recorded twice."""
    count, violations = _results("Soak.Step")(snapshot)
    names = Counter((step.job_id, step.name) for step in snapshot.steps)
    violations += [
        f"job {job_id} recorded step {name!r} {n} times" for (job_id, name), n in names.items() if n > 1
    ]
    return count, violations


def _flow(snapshot: Snapshot) -> Findings:
    members = [job for job in snapshot.jobs.values() if job.kind == "Soak.FlowStep"]
    return len(members), [f"job {job.id} is {job.state}" for job in members if job.state != "succeeded"]


def _flow_order(snapshot: Snapshot) -> Findings:
    first: dict[tuple[str | None, str | None], int] = {}
    for position, effect in enumerate(snapshot.effects):
        job = snapshot.jobs.get(effect.job_id)
        if job is not None:
            first.setdefault((job.workflow_id, job.wf_name), position)
    flows = {job.workflow_id for job in snapshot.jobs.values() if job.kind == "Soak.FlowStep"}
    violations = []
    for flow in flows:
        positions = [first.get((flow, name), -1) for name in "abc"]
        if -1 in positions or positions != sorted(positions):
            violations.append(f"workflow {flow} ran in the order {positions}")
    return len(flows), violations


def _uni(snapshot: Snapshot) -> Findings:
    keys: defaultdict[str | None, list[Job]] = defaultdict(list)
    for job in snapshot.jobs.values():
        if job.kind == "Soak.Uni":
            keys[job.unique_key].append(job)
    violations = [f"job {job.id} has lost its key" for job in keys.pop(None, ())]
    violations += [f"the key {key} has {len(jobs)} jobs" for key, jobs in keys.items() if len(jobs) > 1]
    violations += [
        f"job {job.id} is {job.state}" for jobs in keys.values() for job in jobs if job.state != "succeeded"
    ]
    return len(keys), violations


def _budget(snapshot: Snapshot) -> Findings:
    # The reference counts every row, so a record of arguments would fail its check.
    steps = Counter(
        step.job_id for step in snapshot.steps if step.usd_micros or step.name.startswith("$saved:")
    )
    violations, count = [], 0
    for job in snapshot.jobs.values():
        if job.kind != "Soak.Budget":
            continue
        count += 1
        errors = [entry.get("error") for entry in job.errors]
        # A step that runs twice is charged twice (§8.2), so fewer than three can exceed the budget.
        is_spent = steps[job.id] <= 3 and job.spent_usd_micros > (job.budget_usd_micros or 0)
        if job.state != "failed" or errors[-1:] != ["budget_exceeded"] or not is_spent:
            violations.append(f"job {job.id} is {job.state} ({errors!r:.60}) after {steps[job.id]} steps")
    return count, violations


def _attempts(snapshot: Snapshot) -> Findings:
    over = [job for job in snapshot.jobs.values() if job.attempt > job.max_attempts]
    return len(snapshot.jobs), [
        f"job {job.id} is at attempt {job.attempt} of {job.max_attempts}" for job in over
    ]


def _spawn(snapshot: Snapshot) -> Findings:
    """Check that each parent has exactly the children it requested."""
    children: defaultdict[int, list[Job]] = defaultdict(list)
    for job in snapshot.jobs.values():
        if job.parent_id is not None:
            children[job.parent_id].append(job)
    parents = [entry for entry in snapshot.ledger if entry.kind == "Soak.Parent"]
    violations = []
    for parent in parents:
        jobs = children.pop(parent.job_id, [])
        if len(jobs) != len(parent.expected) or len({child.unique_key for child in jobs}) != len(jobs):
            violations.append(
                f"parent {parent.job_id} has {len(jobs)} children, expected {len(parent.expected)}"
            )
    violations += [f"job {parent_id} has unexpected children" for parent_id in children]
    return len(parents), violations


def _cron(snapshot: Snapshot) -> Findings:
    slots = Counter(job.cron_slot for job in snapshot.jobs.values() if job.kind == "Soak.Cron")
    return len(slots), [f"the slot {slot} has {n} jobs" for slot, n in slots.items() if n != 1]


def _spend(snapshot: Snapshot) -> Findings:
    """Check that a job's spend equals the cost of its steps. It may be higher if a step ran twice."""
    paid: Counter[int] = Counter()
    for step in snapshot.steps:
        paid[step.job_id] += step.usd_micros
    times = Counter((effect.job_id, effect.step) for effect in snapshot.effects)
    twice = {job_id for (job_id, _), n in times.items() if n > 1}
    violations, count = [], 0
    for job in snapshot.jobs.values():
        if not (paid[job.id] or job.spent_usd_micros):
            continue
        count += 1
        if job.spent_usd_micros < paid[job.id] or (
            job.spent_usd_micros > paid[job.id] and job.id not in twice
        ):
            violations.append(f"job {job.id} spent {job.spent_usd_micros}, but its steps cost {paid[job.id]}")
    return count, violations


def _settled(snapshot: Snapshot) -> Findings:
    """Check that no workflow member is still held after its dependencies finished (§8.3)."""
    states: defaultdict[str | None, dict[str | None, str]] = defaultdict(dict)
    for job in snapshot.jobs.values():
        states[job.workflow_id][job.wf_name] = job.state
    violations = []
    for job in snapshot.jobs.values():
        if job.workflow_id is None or job.state != "held":
            continue
        deps = [states[job.workflow_id].get(name) for name in job.wf_deps]
        if all(state in TERMINAL for state in deps):
            violations.append(f"job {job.id} is held while its dependencies are {deps}")
    return len(states) - (None in states), violations


def _leases(snapshot: Snapshot) -> Findings:
    """Check that no job was claimed while it was in the running state."""
    return len(snapshot.jobs), snapshot.leases


def _releases(snapshot: Snapshot) -> Findings:
    """Check that no workflow member became ready before its dependencies succeeded (§11)."""
    members = sum(bool(job.wf_deps) for job in snapshot.jobs.values())
    return members, snapshot.releases


def _no_failure(snapshot: Snapshot) -> Findings:
    """Check that no job failed or was cancelled, other than the jobs with a budget."""
    unsuccessful = [
        job
        for job in snapshot.jobs.values()
        if job.kind != "Soak.Budget" and job.state in ("failed", "cancelled")
    ]
    return len(snapshot.jobs), [
        f"job {job.id} ({job.kind}) {job.state}: {job.errors!r:.200}" for job in unsuccessful
    ]


CHECKS: Final[dict[str, Check]] = {
    "quiescence": _quiescence,
    "lost-jobs": _lost_jobs,
    "step": _step,
    "parent": _results("Soak.Parent"),
    "await": _results("Soak.Awaiter"),
    "flow": _flow,
    "flow-order": _flow_order,
    "uni": _uni,
    "budget": _budget,
    "attempts": _attempts,
    "spawn-idempotency": _spawn,
    "cron-dedup": _cron,
    "repeats": check_repeats,
    "spend": _spend,
    "settlement": _settled,
    "leases": _leases,
    "releases": _releases,
    "no-failure": _no_failure,
}
#: The number of leading entries in CHECKS that the wire contract defines.
CONTRACT_CHECKS: Final = 13


def describe_violations(results: list[CheckResult]) -> Iterator[str]:
    """Yield a line for each of the first few violations of each failed check."""
    for result in results:
        if not result.checked:
            yield f"{result.name}: no data to check"
        for violation in result.violations[:MAX_REPORTED]:
            yield f"{result.name}: {violation}"
        if len(result.violations) > MAX_REPORTED:
            yield f"{result.name}: and {len(result.violations) - MAX_REPORTED} more"
