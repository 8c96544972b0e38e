"""A job that has work to undo fails only by a decision."""

import pytest

from django_belay import Budget, Cost, Workflow, client, job, signals, step
from django_belay.contract.outcome import Succeeded
from django_belay.db import storage_for_client
from django_belay.engine.execution.runner import DecidedRun, Runner
from django_belay.exceptions import (
    ConfigurationError,
    LeaseLost,
    ProcessDied,
    RetryAfter,
    StorageError,
    Timeout,
    Unavailable,
)
from django_belay.registry import registry
from django_belay.testing import drain, override_belay
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import (
    Declined,
    belay_jobs,
    buy,
    charge,
    down,
    refund,
    repair,
    resume,
    run,
    ship,
    unfreeze,
)
from tests.integration.api.programs import cleanup_jobs, deploy, do, done, failures

clock, outage = programs.clock, accidents.outage

REFUNDED = ("failed", ["charge", "refund"])
FROZEN = ("paused", ["charge"])


def raises(error):
    def function(ctx):
        charge()
        raise error

    return function


def crashes(ctx):
    charge()
    failures["crash"] += 1
    if down:
        raise LeaseLost  # Nothing is stored, as if the worker had died.


def let_leases_expire(clock, times=8):
    for _ in range(times):
        clock.advance(3600)
        drain(with_scheduled=True)


@pytest.mark.first_case
@pytest.mark.parametrize(
    "error",
    [
        NameError("bookng"),
        Timeout(),
        RetryAfter(1),
        ConfigurationError("no key"),
        ExceptionGroup("several", [OSError(), KeyError()]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_accident_freezes_the_job(error):
    handle = run(raises(error))
    assert (handle.state, done) == FROZEN
    assert cleanup_jobs() == []
    deploy(lambda ctx: charge())
    assert (repair(handle), done) == ("succeeded", ["charge"])


def test_async_job_is_frozen_and_resumed():
    async def function(ctx):
        await ctx.step("first", lambda: None)
        await ctx.on_abort(refund)
        if down:
            raise ConnectionError

    handle = run(function)
    assert (handle.state, done) == ("paused", [])
    assert (repair(handle), done) == ("succeeded", [])


@step(cost=lambda result: 1 / 0)
def miscounted():
    pass


@step(give_up_on=Declined)
def verify():
    raise Declined


def returns_no_json(ctx):
    charge()
    return object()


def has_broken_cost(ctx):
    charge()
    miscounted()


def step_gives_up(ctx):
    charge()
    verify()


@pytest.mark.parametrize("function", [returns_no_json, has_broken_cost, step_gives_up])
def test_error_that_the_job_did_not_make_final_is_an_accident(function):
    assert (run(function).state, done) == FROZEN


def audit(ctx, call_next):
    call_next(ctx)
    raise OSError


def test_error_of_middleware_is_an_accident():
    with override_belay(MIDDLEWARE=[f"{__name__}.audit"]):
        assert (run(lambda ctx: charge()).state, done) == FROZEN


@step(cost=Cost(tokens=5))
def spend():
    pass


def fails(ctx):
    charge()
    ctx.fail("out of stock")


def overspends(ctx):
    charge()
    spend()


def times_out(ctx):
    charge()
    ctx.wait_signal("paid", timeout=1)


@pytest.mark.first_case
@pytest.mark.parametrize("max_attempts", [1, 3])
@pytest.mark.parametrize(
    ("function", "options"),
    [
        (fails, {}),
        (overspends, {"budget": Budget(tokens=1)}),
        (raises(Declined()), {"give_up_on": Declined}),
        (raises(ExceptionGroup("several", [OSError(), Declined()])), {"give_up_on": Declined}),
        (times_out, {}),
    ],
    ids=["fail", "budget", "give_up_on", "group", "deadline"],
)
def test_decision_runs_the_compensations(clock, function, options, max_attempts):
    handle = run(function, max_attempts=max_attempts, **options)
    let_leases_expire(clock, 1)
    assert (handle.refresh().state, len(cleanup_jobs())) == ("failed", 1)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("fallback", "work"),
    [(lambda ctx: do("fallback"), ["charge", "fallback"]), (lambda ctx: ctx.sleep("pause", 60), ["charge"])],
    ids=["step", "sleep"],
)
def test_bug_in_the_fallback_of_a_handler_is_an_accident(fallback, work):
    def function(ctx):
        charge()
        try:
            verify()
        except Declined:
            fallback(ctx)
            {}["missing"] if down else None

    handle = run(function)
    assert (handle.state, done) == ("paused", work)
    down.clear()
    assert (resume(handle), done) == ("succeeded", work)


def withdraws(ctx):
    charge()
    ctx.withdraw_undo(charge)
    ship()


@step(undo=refund, no_effect_on=Declined)
def decline():
    raise Declined


@step(undo=refund)
def charge_without_answer():
    raise ConnectionError


@pytest.mark.first_case
@pytest.mark.parametrize("function", [lambda ctx: ship(), withdraws, lambda ctx: decline()])
def test_job_with_nothing_to_undo_fails(function):
    handle = run(function)
    assert (handle.state, handle.job.attempt, handle.job.max_attempts) == ("failed", 3, 3)
    assert "refund" not in done
    assert handle.job.errors[-1].keys().isdisjoint({"accident", "decision", "difference"})


def test_call_that_may_have_had_an_effect_is_work_to_undo():
    assert run(lambda ctx: charge_without_answer()).state == "paused"


def test_fork_is_frozen_for_the_undo_that_it_shares():
    original = run()
    fork = original.fork("ship#2")
    drain(with_scheduled=True)
    original.cancel()
    drain(with_scheduled=True)
    assert (fork.refresh().state, done) == FROZEN


def test_job_without_freeze_on_error_is_undone():
    assert (run(freeze_on_error=False).state, done) == REFUNDED


def test_each_unfreeze_gives_the_attempts_of_a_new_job():
    handle = run()
    assert failures["ship"] == 5  # The step's three attempts, and one call in each later attempt of the job.
    assert (unfreeze(handle), failures["ship"]) == ("paused", 8)
    assert (unfreeze(handle), failures["ship"]) == ("paused", 11)
    assert (repair(handle), done) == ("succeeded", ["charge", "ship"])


def test_cancelling_a_frozen_job_runs_its_compensations():
    handle = run()
    handle.cancel()
    drain()
    assert (handle.refresh().state, done) == ("cancelled", ["charge", "refund"])


def test_pending_cancellation_wins():
    def function(ctx):
        charge()
        client.cancel(ctx.id)
        raise ConnectionError

    assert (run(function, max_attempts=1).state, done) == ("cancelled", ["charge", "refund"])


@pytest.mark.release
def test_failed_cleanup_job_is_not_frozen():
    def function(ctx):
        ctx.on_abort(ship)
        ctx.fail("no")

    run(function)
    assert [one.state for one in cleanup_jobs()] == ["failed"]


def test_on_failure_signals_and_dependents_wait_for_a_real_failure():
    @job(kind="accidents.report")
    def report(error: str):
        done.append(error)

    def receive(state, outcome, **kwargs):
        seen.append((state, outcome))

    seen = []
    workflow = Workflow()
    workflow.add("buy", deploy(buy, on_failure=report, max_attempts=1))
    workflow.add("thank", programs.later, "thank", deps=["buy"])
    signals.job_finished.connect(receive)
    try:
        workflow.enqueue()
        drain(with_scheduled=True)
    finally:
        signals.job_finished.disconnect(receive)
    assert (seen, done) == ([("paused", "frozen")], ["charge"])
    [handle] = client.list_jobs(kind="programs.main")
    deploy(fails, on_failure=report)
    assert (unfreeze(handle), sorted(done)) == ("failed", ["charge", "out of stock", "refund"])


def test_frozen_job_keeps_its_unique_key_and_its_turn():
    first = run(unique=True, serial=True)
    assert deploy(buy, unique=True, serial=True).enqueue().id == first.id
    second = deploy(buy, serial=True).enqueue()
    drain(with_scheduled=True)
    assert (second.refresh().state, done) == ("held", ["charge"])
    assert (repair(second), done) == ("succeeded", ["charge", "ship"] * 2)


def test_drain_raises_the_error_only_if_asked():
    deploy(buy, max_attempts=1).enqueue()
    [failure] = drain().failures
    assert (failure.outcome, type(failure.error)) == ("frozen", ConnectionError)
    handle = deploy(buy, max_attempts=1).enqueue()
    with pytest.raises(ConnectionError):
        drain(raise_failures=True)
    assert handle.refresh().state == "paused"


def test_crash_on_the_last_attempt_freezes_the_job(clock):
    handle = run(crashes)
    let_leases_expire(clock)
    assert (handle.refresh().state, done) == FROZEN
    assert (handle.job.errors[-1]["error"], failures["crash"]) == ("lease_expired", 3)
    unfreeze(handle)
    let_leases_expire(clock)
    assert (handle.refresh().state, failures["crash"]) == ("paused", 6)
    assert (repair(handle), done) == ("succeeded", ["charge"])


def test_crash_of_a_job_with_nothing_to_undo_fails_it(clock):
    def function(ctx):
        raise LeaseLost

    handle = run(function, max_attempts=1)
    let_leases_expire(clock, 1)
    assert handle.refresh().state == "failed"


@pytest.mark.parametrize(("option", "state"), [(True, "paused"), (False, "failed")])
def test_sweeper_that_does_not_know_the_kind_follows_the_jobs_option(clock, option, state):
    handle = run(crashes, max_attempts=1, freeze_on_error=option)
    del registry._by_kind["programs.main"]
    let_leases_expire(clock, 1)
    assert handle.refresh().state == state


@pytest.mark.parametrize("error", [ProcessDied("It was killed."), Timeout()], ids=["died", "abandoned"])
def test_run_that_the_worker_ends_without_its_code_is_an_accident(monkeypatch, error):
    def lose_process(self, run):
        return execute(self, DecidedRun(run, error))

    execute = Runner.execute
    handle = run(times_out, max_attempts=1)
    monkeypatch.setattr(Runner, "execute", lose_process)
    handle.signal("paid")
    drain()
    assert (handle.refresh().state, done) == FROZEN


def test_job_that_cannot_be_started_is_frozen(monkeypatch):
    handle = run(times_out)
    handle.signal("paid")
    monkeypatch.setattr(Runner, "prepare", lambda *args, **kwargs: 1 / 0)
    drain()
    assert (handle.refresh().state, done) == FROZEN


def test_job_whose_result_the_storage_rejects_is_frozen(monkeypatch):
    def reject_results(self, ack, **kwargs):
        if isinstance(ack.outcome, Succeeded):
            raise StorageError("too large")
        return store(self, ack, **kwargs)

    cls = type(storage_for_client().storage)
    store = cls.ack
    monkeypatch.setattr(cls, "ack", reject_results)
    assert (run(lambda ctx: charge()).state, done) == FROZEN


@pytest.mark.parametrize(("pays", "state"), [(True, "paused"), (False, "failed")])
def test_history_that_cannot_be_read_has_work_to_undo_if_the_run_declared_any(monkeypatch, pays, state):
    def fail(*args, **kwargs):
        monkeypatch.undo()
        raise Unavailable("The database is down.")

    def lose_database(ctx):
        if pays:
            charge()
        monkeypatch.setattr(type(storage_for_client().storage), "get_steps", fail)
        ship()

    assert run(lose_database, max_attempts=1).state == state


def test_job_that_waits_for_the_result_of_a_frozen_one_does_not_block_the_test():
    buying = deploy(buy, max_attempts=1)
    deploy(lambda: buying.enqueue().result(), "programs.waiting").enqueue()
    with pytest.raises(ConnectionError):
        drain()


def test_log_omits_the_error_of_an_encrypted_job(caplog):
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        assert run(raises(KeyError("Jane Doe")), encrypted=True).state == "paused"
    assert "is frozen instead of failed, because it has work to undo. It raised KeyError." in caplog.text
    assert "Jane Doe" not in caplog.text


@pytest.mark.parametrize(
    "function", [lambda ctx: (charge(), ctx.call(programs.later, "a")), lambda ctx: ship()]
)
def test_freeze_on_error_adds_no_read_or_write_unless_a_job_with_work_to_undo_fails(monkeypatch, function):
    def count(name, method):
        def counted(*args, **kwargs):
            calls.append(name)
            return method(*args, **kwargs)

        return counted

    def list_calls(is_enabled):
        calls.clear()
        run(function, freeze_on_error=is_enabled)
        return list(calls)

    calls, cls = [], type(storage_for_client().storage)
    for name in ("ack", "child_outcomes", "control", "find_step", "get_job", "get_steps", "put_step"):
        monkeypatch.setattr(cls, name, count(name, getattr(cls, name)))
    without = list_calls(False)
    assert "ack" in without
    assert list_calls(True) == without


def test_bug_in_a_handler_is_not_blamed_on_the_step_whose_error_it_handled():
    def function(ctx):
        charge()
        try:
            ship()
        except ConnectionError:
            do("voucher")
            {}["missing"]

    handle = run(function)
    assert handle.job.errors[-1]["difference"] == "It raised KeyError while handling an error of step 'ship'."
    assert "was raised in step" not in " ".join(belay_jobs("show", handle.id).split())
