import threading
from types import SimpleNamespace

from django_belay.db.job_connections.budget import ConnectionBudget
from tests.unit.engine.factories import make_run


def test_isolated_jobs_cannot_take_all_connections_from_other_jobs():
    budget = ConnectionBudget("default", shares=1, configured=2, pool_size=None, logs=False)
    with budget.reserve(2, make_run(), 5) as first, budget.reserve(2, make_run(), 0.01) as second:
        assert (first, second) == (True, False)
        job = threading.Thread(target=lambda: budget.acquire(None, wait=True), daemon=True)
        job.start()
        job.join(5)
        assert budget.in_use == 1


def test_one_process_may_wait_for_the_connections_of_threads():
    budget = ConnectionBudget("default", shares=1, configured=4, pool_size=None, logs=False)
    assert budget.get_limit(2, make_run()) == 2
    with budget.reserve(2, make_run(), 0):
        budget.in_use = 2
        assert (budget.get_limit(2, make_run()), budget.get_limit(3, make_run())) == (2, 1)


def test_full_budget_has_no_waiters_until_a_job_asks():
    budget, waiting = (
        ConnectionBudget("default", shares=1, configured=None, pool_size=1, logs=False),
        threading.Event(),
    )
    budget.on_wait = waiting.set
    budget.acquire(None, wait=True)
    assert not budget.has_requests()
    assert not waiting.is_set()
    job = threading.Thread(target=lambda: budget.acquire(None, wait=True), daemon=True)
    job.start()
    assert waiting.wait(5)
    assert budget.has_requests()
    budget.release()
    job.join(5)
    assert not budget.has_requests()


def test_threads_leave_room_for_isolated_jobs_only_when_those_begin(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr("django_belay.db.job_connections.budget.time", clock)
    budget, kept = ConnectionBudget("default", shares=2, configured=None, pool_size=None, logs=False), []
    for now in (0, 4, 8, 12, 16, 30):  # noqa: B007 - the clock reads it
        with budget.reserve(1, make_run(), 0):
            kept.append(budget.count_reserved_for_others())
    assert kept == [8, 8, 8, 8, 2, 8]


def test_only_one_of_the_jobs_that_start_together_exceeds_a_configured_budget():
    budget = ConnectionBudget("default", shares=1, configured=1, pool_size=None, logs=False)
    with budget.reserve(2, make_run(), 0) as first, budget.reserve(2, make_run(), 0) as second:
        assert (first, second, budget.get_limit(2, make_run(queue="other"))) == (True, False, 0)
    assert budget.get_limit(2, make_run(queue="other")) == 1
