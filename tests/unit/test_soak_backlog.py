"""The soak test's pause while the workers are behind."""

import random

import pytest

from soak.backlog import MAX_UNFINISHED, Backlog
from soak.plan import Events


def simulate(behind):
    """Run for 400 seconds with a backlog in the given ones. Return it and the seconds that had a kill."""
    now = 0
    events = Events(random.Random(1), lambda: now)
    backlog = Backlog(lambda: MAX_UNFINISHED + (now in behind))
    kills = []
    while now < 400:
        backlog.poll(events)
        if events.is_due("kill", 6):
            kills.append(now)
        now += 1
    return backlog, kills


def test_faults_pause_during_a_backlog_and_resume_after_it():
    backlog, kills = simulate(range(100, 160))
    assert {second // 20 for second in kills} == set(range(20)) - {5, 6, 7}
    assert backlog.describe().endswith("1, in total: 60 s, longest: 60 s.")


@pytest.mark.parametrize(
    ("behind", "passes"), [((), True), ([*range(100), *range(110, 210)], True), (range(100, 230), False)]
)
def test_workers_must_catch_up_with_each_backlog(behind, passes):
    assert simulate(behind)[0].check().passed == passes
