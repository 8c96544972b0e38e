"""The soak test's checks of debounced and serial jobs, compensations and deployments detect invalid data."""

from __future__ import annotations

import json

import pytest

from soak.driver import changes
from soak.driver.checks import run_checks
from soak.driver.rows import Effect, Job, Snapshot

pytestmark = pytest.mark.merge

# Each job's kind and result by ID, and the effects in the order in which they started.
JOBS = {
    1: ("Soak.Editor", 5),
    2: ("Soak.Reindex", 2),
    3: ("Soak.Reindex", 5),
    4: ("Soak.Poster", None),
    5: ("Soak.Entry", None),
    6: ("Soak.FailedEntry", None),
    7: ("Soak.Entry", None),
    8: ("Soak.Saga", None),
    9: ("Soak.FailedSaga", None),
    10: ("Soak.Checkout", [1, 1, 2]),
    11: ("Soak.Checkout", [1, 2, 2]),
}
EFFECTS = (
    "2 open 1, 2 close 1, 3 open 1, 3 close 1, "
    "5 open a 4 0, 5 close a 4 0, 6 open a 4 1, 6 close a 4 1, 7 open a 4 2, 7 close a 4 2, "
    "8 book 0, 8 book 1, 8 book 2, 9 book 0, 9 book 1, 9 book 2, 9 undo 2, 9 undo 1, 9 undo 0, 11 screen"
)


def find_failures(effects=EFFECTS, jobs=JOBS):
    rows = {
        pk: Job(
            id=pk, kind=kind, state="failed" if "Failed" in kind else "succeeded", attempt=1, max_attempts=25,
            result=json.dumps(result).encode(), errors=[], workflow_id=None, wf_name=None, wf_deps=[],
            parent_id=None, unique_key=None, cron_slot=None, spent_usd_micros=0, budget_usd_micros=None,
        )
        for pk, (kind, result) in jobs.items()
    }  # fmt: skip
    pairs = [text.split(" ", 1) for text in effects.split(", ")]
    started = [Effect(int(pk), name, 1, started_at=at) for at, (pk, name) in enumerate(pairs)]
    snapshot = Snapshot(jobs=rows, steps=[], effects=started, ledger=[], leases=[], releases=[])
    return [result.name for result in run_checks(snapshot, changes.CHECKS) if not result.passed]


def test_valid_data_passes_even_if_an_old_attempt_repeats_a_step_late():
    assert find_failures() == find_failures(f"{EFFECTS}, 2 open 1, 5 close a 4 0, 9 undo 2") == []


@pytest.mark.parametrize(
    ("check", "old", "new"),
    [
        ("debounce", "2 close 1, 3 open 1", "3 open 1, 2 close 1"),
        ("debounce", "3 open 1, 3 close 1, ", ""),
        ("serial", "6 close a 4 1, 7 open a 4 2", "7 open a 4 2, 6 close a 4 1"),
        ("serial", "7 open a 4 2, 7 close a 4 2, ", ""),
        (
            "serial",
            "5 open a 4 0, 5 close a 4 0, 6 open a 4 1, 6 close a 4 1",
            "6 open a 4 1, 6 close a 4 1, 5 open a 4 0, 5 close a 4 0",
        ),
        ("compensations", "9 undo 2, 9 undo 1", "9 undo 1, 9 undo 2"),
        ("compensations", "9 undo 0, ", ""),
        ("compensations", "8 book 2", "8 book 2, 8 undo 2"),
        ("deployment", ", 11 screen", ""),
        ("deployment", "11 screen", "11 screen, 10 screen"),
    ],
)
def test_check_detects_violation(check, old, new):
    assert find_failures(EFFECTS.replace(old, new)) == [check]


def test_deployment_needs_a_job_that_both_releases_ran():
    jobs = JOBS | {10: ("Soak.Checkout", [1, 1, 1]), 11: ("Soak.Checkout", [2, 2, 2])}
    assert find_failures(jobs=jobs) == ["deployment"]
