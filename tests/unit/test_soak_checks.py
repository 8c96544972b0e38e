"""Each soak check detects the kind of invalid data that it is meant to detect."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

import pytest

from soak.driver.checks import LEASE_EXPIRED, run_checks
from soak.driver.repeats import UNEXPLAINED, Period, count_repeats, list_crashes, list_timeouts
from soak.driver.rows import CRASH, Effect, Fault, Snapshot
from soak.driver.waves import CRON_KIND
from tests.unit.soak_checks_helpers import change, duplicate, remove, remove_effects, valid_snapshot

pytestmark = pytest.mark.merge

TIMEOUT = {"attempt": 1, "type": "django_belay.exceptions.Timeout", "at": "1970-01-01T00:00:30Z"}


def test_valid_data_passes() -> None:
    results = run_checks(valid_snapshot())
    assert [result.violations for result in results if not result.passed] == []


@pytest.mark.parametrize(
    ("check", "corrupt"),
    [
        ("quiescence", change("Soak.Child", state="awaiting")),
        ("lost-jobs", remove("Soak.Awaiter")),
        ("step", change("Soak.Step", result=b"0")),
        ("step", change("Soak.Step", result=b"\x83?")),
        ("step", lambda snapshot: snapshot.steps.append(snapshot.steps[0])),
        ("parent", change("Soak.Parent", result=None)),
        ("await", change("Soak.Awaiter", state="failed")),
        ("flow", change("Soak.FlowStep", state="cancelled")),
        ("flow-order", lambda snapshot: snapshot.effects.reverse()),
        ("flow-order", remove_effects("Soak.FlowStep")),
        ("uni", duplicate("Soak.Uni")),
        ("uni", change("Soak.Uni", unique_key=None)),
        ("budget", change("Soak.Budget", errors=[])),
        ("budget", change("Soak.Budget", state="succeeded", errors=[{"error": LEASE_EXPIRED}] * 3)),
        ("budget", change("Soak.Budget", spent_usd_micros=400_000)),
        ("attempts", change("Soak.Step", attempt=16)),
        ("spawn-idempotency", duplicate("Soak.Child")),
        ("cron-dedup", duplicate(CRON_KIND)),
        ("repeats", lambda snapshot: snapshot.effects.append(snapshot.effects[0])),
        ("spend", change("Soak.Budget", spent_usd_micros=0)),
        ("settlement", change("Soak.FlowStep", state="held")),
        ("leases", lambda snapshot: snapshot.leases.append("the lease of running job 1 changed")),
        ("releases", lambda snapshot: snapshot.releases.append("job 2 became ready while 'a' was running")),
        ("no-failure", change("Soak.Child", state="failed")),
    ],
)
def test_check_detects_violation(check: str, corrupt: Callable[[Snapshot], object]) -> None:
    snapshot = valid_snapshot()
    corrupt(snapshot)
    assert check in [result.name for result in run_checks(snapshot) if not result.passed]


def test_budget_check_counts_reserved_steps_as_the_reference_does() -> None:
    snapshot = valid_snapshot()
    last = next(step for step in snapshot.steps if step.name == "b3")
    snapshot.steps.append(replace(last, name="$saved:b3:0", usd_micros=0))
    assert [result.name for result in run_checks(snapshot) if not result.passed] == ["budget"]


def test_step_that_ran_twice_can_exceed_the_budget() -> None:
    snapshot = valid_snapshot()
    last = next(step for step in snapshot.steps if step.name == "b3")
    snapshot.steps.remove(last)
    assert [result.name for result in run_checks(snapshot) if not result.passed] == ["spend"]
    snapshot.effects.extend(Effect(last.job_id, "b2", attempt, claimed_at=attempt) for attempt in (1, 2))
    snapshot.faults.append(Fault("killed", 0, math.inf))
    assert all(result.passed for result in run_checks(snapshot))


@pytest.mark.parametrize("order", [1, -1], ids=["in order", "recorded late"])
@pytest.mark.parametrize(
    ("fault", "is_explained"),
    [
        (Fault("killed", 12, math.inf, frozenset({"a"})), True),
        (Fault("stalled", 5, 10.5), True),
        (Fault("another worker was killed", 12, math.inf, frozenset({"b"})), False),
        (Fault("killed after the repeat", 22, math.inf, frozenset({"a"})), False),
        (Fault("stalled before the claim", 5, 9), False),
    ],
)
def test_repeat_needs_a_fault_that_hit_its_worker(fault: Fault, is_explained: bool, order: int) -> None:
    snapshot = replace(valid_snapshot(), faults=[fault])
    snapshot.effects.extend([Effect(1, "s1", 1, "a", 10, 11), Effect(1, "s1", 2, "b", 20, 21)][::order])
    assert count_repeats(snapshot) == {fault.label if is_explained else UNEXPLAINED: 1}
    failed = [result.name for result in run_checks(snapshot) if not result.passed]
    assert failed == ([] if is_explained else ["repeats"])


@pytest.mark.parametrize(("claimed_at", "label"), [(10, "Worker process killed by a job"), (15, UNEXPLAINED)])
def test_crash_explains_only_the_jobs_of_the_process_that_died(claimed_at: float, label: str) -> None:
    snapshot = valid_snapshot()
    snapshot.faults.extend(list_crashes([Effect(2, CRASH, 1, "a", 11, 12)]))
    snapshot.effects.extend(
        [Effect(1, "s1", 1, "a", claimed_at, claimed_at), Effect(1, "s1", 2, "a", 20, 21)]
    )
    assert count_repeats(snapshot) == {label: 1}


@pytest.mark.parametrize(
    "effects",
    [
        [("s1", 10), ("s1", 10)],
        [("s1", 10), ("s2", 10), ("s1", 40)],
        [("s1", 10), ("s2", 20), ("s1", 40)],
    ],
    ids=["same run", "the run had moved on", "the next run came before the fault"],
)
def test_kill_does_not_explain_every_later_repeat(effects: list[tuple[str, float]]) -> None:
    killed_at = 30 if effects[1][1] == 20 else 10
    snapshot = replace(valid_snapshot(), faults=[Fault("killed", killed_at, math.inf)])
    snapshot.effects.extend(Effect(1, name, 1, "a", at, at + n) for n, (name, at) in enumerate(effects))
    assert count_repeats(snapshot) == {UNEXPLAINED: 1}


@pytest.mark.parametrize(("start", "label"), [(11.5, "failover"), (12.5, UNEXPLAINED)])
def test_failover_explains_only_the_steps_whose_records_it_lost(start: float, label: str) -> None:
    snapshot = replace(valid_snapshot(), faults=[Fault("failover", start, 30, loses_writes=True)])
    snapshot.effects.extend(
        [Effect(1, "s1", 1, "a", 10, 11), Effect(1, "s2", 1, "a", 10, 12), Effect(1, "s1", 1, "a", 40, 41)]
    )
    assert count_repeats(snapshot) == {label: 1}


@pytest.mark.parametrize(("attempt", "label"), [(1, "Job timed out"), (2, UNEXPLAINED), (3, UNEXPLAINED)])
def test_timeout_can_explain_a_repeat_of_its_own_attempt(attempt: int, label: str) -> None:
    snapshot = valid_snapshot()
    change("Soak.Step", errors=[{**TIMEOUT, "attempt": attempt}])(snapshot)
    snapshot.effects.extend([Effect(1, "s1", 1, "a", 10, 11, 1), Effect(1, "s1", 3, "a", 40, 41, 1)])
    snapshot.faults.extend(list_timeouts(snapshot))
    assert count_repeats(snapshot) == {label: 1}


def test_timeout_explains_only_the_run_that_it_ended() -> None:
    """A job that parks runs again in the same attempt. Effects can be recorded out of order."""
    snapshot = valid_snapshot()
    change("Soak.Step", errors=[TIMEOUT])(snapshot)
    for attempt, claimed_at in (1, 20), (1, 10), (2, 40):
        snapshot.effects.append(Effect(1, "s1", attempt, "a", claimed_at, claimed_at + 1, 1))
    assert [fault.start for fault in list_timeouts(snapshot)] == [20]
    snapshot.faults.extend(list_timeouts(snapshot))
    assert count_repeats(snapshot) == {UNEXPLAINED: 1, "Job timed out": 1}


@pytest.mark.parametrize(
    ("periods", "label"),
    [([], "No fault"), ([(0, 12), (25, 60)], "No fault"), ([(0, 15), (20, 26)], "Job timed out")],
)
def test_timeout_explains_a_repeat_if_the_journal_had_no_owner(periods: list[Period], label: str) -> None:
    snapshot = valid_snapshot()
    change("Soak.Step", errors=[TIMEOUT])(snapshot)
    snapshot.effects.extend([Effect(1, "s1", 1, "a", 10, 11, 1), Effect(1, "s1", 2, "a", 40, 41, 1)])
    snapshot.faults.extend(list_timeouts(snapshot, during=periods))
    assert count_repeats(snapshot) == {label: 1}


@pytest.mark.parametrize(
    ("timed_out", "expected"),
    [([1], [10]), ([99], [40]), ([1, 99], [10, 40])],
    ids=["original", "cleanup job", "both"],
)
def test_cleanup_job_and_its_original_have_their_own_timeouts(
    timed_out: list[int], expected: list[int]
) -> None:
    """The effects of a cleanup job have its original's ID, and its attempts start at 1 again."""
    snapshot = valid_snapshot()
    snapshot.jobs[99] = replace(snapshot.jobs[1], id=99, kind="$cleanup:Soak.Step", unique_key="$cleanup:1")
    times = {1: "1970-01-01T00:00:30Z", 99: "1970-01-01T00:01:00Z"}
    for job_id in timed_out:
        snapshot.jobs[job_id] = replace(snapshot.jobs[job_id], errors=[{**TIMEOUT, "at": times[job_id]}])
    snapshot.effects[:] = [Effect(1, "s1", 1, "a", 10, 11, 1), Effect(1, "s1", 1, "a", 40, 41, 99)]
    assert [fault.start for fault in list_timeouts(snapshot)] == expected
    assert list(list_timeouts(snapshot, during=[])) == []
    snapshot.faults.extend(list_timeouts(snapshot))
    assert count_repeats(snapshot) == {"Job timed out" if 1 in timed_out else UNEXPLAINED: 1}


def test_timeout_does_not_explain_a_repeat_of_another_job() -> None:
    snapshot = valid_snapshot()
    change("Soak.Step", errors=[TIMEOUT])(snapshot)
    snapshot.effects.append(Effect(1, "last", 1, "a", 20, 21, 1))
    snapshot.effects.extend([Effect(99, "s1", 1, "a", 10, 11, 99), Effect(99, "s1", 2, "a", 40, 41, 99)])
    snapshot.faults.extend(list_timeouts(snapshot))
    assert count_repeats(snapshot) == {"No fault": 1}


def test_missing_job_does_not_crash_other_checks() -> None:
    snapshot = valid_snapshot()
    snapshot.effects.extend([replace(effect, attempt=2, claimed_at=1) for effect in snapshot.effects])
    snapshot.faults.append(Fault("killed", 0, math.inf))
    remove("Soak.Step")(snapshot)
    assert [result.name for result in run_checks(snapshot) if not result.passed] == ["lost-jobs"]


def test_checks_fail_without_data() -> None:
    empty = Snapshot(jobs={}, steps=[], effects=[], ledger=[], leases=[], releases=[])
    assert not any(result.passed for result in run_checks(empty))
