"""The ``@step`` decorator in synchronous jobs."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from types import SimpleNamespace

import pytest

from django_belay import Cost, current_context, current_step, patched, step
from django_belay.engine.durable.history import steps
from django_belay.exceptions import ConfigurationError
from django_belay.registry import JobOptions
from tests.behaviour.engine.driver import Driver

pytestmark = pytest.mark.usefixtures("simulated_backoffs")


@dataclass
class Quote:
    price: Decimal
    days: tuple[date, ...]


@step
def first(value=None):
    return value


@step
def second(value=None):
    return value


def flaky(failures, **options):
    """Return a step that fails a number of times, and the list of its calls."""
    calls = []

    @step(**options)
    def charge() -> str:
        calls.append(current_step())
        if len(calls) <= failures:
            raise ConnectionError("declined")
        return "charged"

    return charge, calls


def test_value_has_its_annotated_type_in_every_run(driver):
    seen, value = [], Quote(Decimal("9.90"), (date(2030, 1, 2),))

    class Shop:
        @step(cost=lambda quote: Cost(usd=quote.price))
        def quote(self) -> Quote:
            return value

    def job():
        seen.append(Shop().quote())
        current_context().sleep("pause", 1)

    driver.deploy(job).finish()
    assert seen == [value, value]
    assert (driver.names[0], driver.row.spent_usd_micros) == ("quote#1", 9_900_000)


def test_rows_that_another_sdk_sees(driver):
    driver.deploy(lambda ctx: [second(1), ctx.step("named", lambda: 2), str(ctx.now())]).finish()
    rows = {one.name: json.loads(one.value) for one in driver.store.get_steps(driver.id)}
    numbered = rows.pop("second#1")
    assert (numbered.keys(), numbered["value"]) == ({"$call", "value"}, 1)
    assert rows.pop("named") == 2
    assert rows
    assert all(name.startswith("$") for name in rows)


def test_error_for_an_unstorable_value_names_the_step(driver):
    error = driver.deploy(lambda: first({"prices": {1: 2}})).run().errors[0]["error"]
    assert "The result of step 'first#1' cannot be stored: value.prices: dict keys must be strings" in error


def test_step_is_an_ordinary_function_outside_a_job():
    charge, calls = flaky(1, max_attempts=3)
    with pytest.raises(ConnectionError):
        charge()
    assert (charge(), first((1, 2)), patched("change")) == ("charged", (1, 2), True)
    assert calls[0].idempotency_key != calls[1].idempotency_key
    for function in (current_step, current_context):
        with pytest.raises(ConfigurationError):
            function()


@pytest.mark.parametrize(
    "options", [{"retries": 3}, {"cost": 0.4}, {"ignore_args": ["x"]}, {"max_attempts": 0}]
)
def test_invalid_option_is_rejected(options):
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        flaky(0, **options)


def test_unsupported_annotation_fails_before_the_function_runs(driver):
    @step
    def load() -> Driver:
        pytest.fail("The function ran.")

    row = driver.deploy(lambda: load()).run()
    assert row.state == "failed"
    assert "Driver" in row.errors[0]["error"]


def test_uncaught_failure_runs_again_with_the_same_idempotency_key(driver):
    charge, calls = flaky(3)
    for job in (driver, None):
        (job or Driver(driver.store, driver.clock)).deploy(lambda: [charge(), charge()]).finish()
    keys = [call.idempotency_key for call in calls]
    assert keys[:4] == keys[:1] * 4
    assert len(set(keys)) == 4


@pytest.mark.parametrize("sleeps", [True, False])
def test_caught_failure_is_replayed(driver, sleeps):
    charge, calls = flaky(3)

    def job(ctx):
        try:
            result = charge()
        except ConnectionError as error:
            result = f"invoiced: {error}"
        if sleeps:
            ctx.sleep("pause", 1)
        return result

    assert driver.deploy(job).finish() == "invoiced: declined"
    assert len(calls) == 3
    assert driver.replay().agrees


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_failure_raised_again_after_compensation_is_not_retried(driver, is_wrapped):
    charge, _ = flaky(3)

    def job():
        try:
            charge()
        except ConnectionError as error:
            first("release the stock")
            if is_wrapped:
                raise ValueError from error
            raise

    driver.deploy(job)
    for _ in range(3):  # One run for each attempt of the step.
        row = driver.run()
    assert (row.state, row.attempt) == ("failed", 1)
    assert f"belay_jobs retry {row.id}" in str(row.errors)


def test_snoozing_after_a_failure_runs_the_step_again(driver):
    charge, _ = flaky(3)

    def job(ctx):
        try:
            return charge()
        except ConnectionError:
            ctx.snooze(60)

    assert driver.deploy(job).finish() == "charged"


def test_step_retries_with_backoff_without_using_job_attempts(driver):
    charge, calls = flaky(2, max_attempts=3, backoff=[10, 20])
    start = driver.clock.now()
    assert driver.deploy(lambda: charge()).finish() == "charged"
    assert [call.attempt for call in calls] == [1, 2, 3]
    assert (driver.row.attempt, driver.clock.now() - start) == (1, timedelta(seconds=30))
    assert driver.replay().agrees


@pytest.mark.parametrize(
    ("options", "count"), [({}, 3), ({"retry_on": KeyError}, 1), ({"give_up_on": OSError}, 1)]
)
def test_last_failed_attempt_reaches_the_caller(driver, options, count):
    charge, calls = flaky(9, max_attempts=3, **options)

    def job():
        with suppress(ConnectionError):
            charge()

    driver.deploy(job).finish()
    assert len(calls) == count


def test_step_in_finally_does_not_run_while_the_job_is_suspended(driver):
    def job(ctx):
        try:
            ctx.sleep("pause", 1)
            first()
        finally:
            second()

    driver.deploy(job).finish()
    assert [name for name in driver.names if "$cleanup:" not in name] == [
        "$sleep:pause",
        "$woke:$sleep:pause",
        "first#1",
        "second#2",
    ]


@pytest.mark.parametrize(
    "call",
    [
        lambda ctx, cost: ctx.step("ask", object, cost=cost),
        lambda ctx, cost: ctx.step("ask", lambda: "x" * 2**20, cost=cost),
        lambda ctx, cost: step(cost=cost, max_attempts=3)(wrong_type)(),
    ],
)
def test_cost_is_charged_if_the_value_cannot_be_stored(driver, call):
    row = driver.deploy(lambda ctx: call(ctx, Cost(usd="0.40", tokens=7))).run()
    assert (row.state, row.spent_usd_micros, row.spent_tokens) == ("failed", 400_000, 7)


def wrong_type() -> int:
    return "seven"


def test_named_step_warns_once_if_its_value_changes_type(driver, caplog, monkeypatch):
    monkeypatch.setattr(steps, "_warned_of_type", set())
    driver.deploy(lambda ctx: [ctx.step("plain", dict, a=[1]), *(ctx.step(n, Decimal, n) for n in "12")])
    assert driver.finish() == [{"a": [1]}, "1", "2"]
    [warning] = [message for message in caplog.messages if "@step" in message]
    assert "Decimal" in warning


def original(ctx):
    values = [first("a"), second("b")]
    ctx.sleep("pause", 1)
    return values


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        (lambda: second("b"), "called 'first#1'"),
        (lambda: [first("a"), first("new")], "called 'second#2'"),
        (lambda: first("other"), "different value for 'value'"),
        (lambda: step(name="first")(returns_int)("a"), "return annotation"),
    ],
)
def test_changed_calls_fail_the_attempt_even_if_the_error_is_caught(driver, changed, message):
    def job():
        with suppress(Exception):
            changed()

    driver.deploy(original).run()
    history = driver.names
    assert not driver.deploy(job).replay().agrees
    assert message in driver.run().errors[0]["error"]
    assert driver.names == history
    assert driver.deploy(original).finish() == ["a", "b"]


def returns_int(value) -> int:
    return 1


def test_unfinished_step_does_not_continue_with_other_arguments(driver):
    @step
    def approve(amount):
        return current_context().wait_signal("approval")

    driver.deploy(lambda: approve(10)).run()
    driver.signal("approval", True)
    assert "'amount'" in driver.deploy(lambda: approve(1000)).run().errors[0]["error"]


def test_ignored_arguments_and_keyword_spelling_may_change(driver):
    driver.deploy(original).run()
    lenient = step(ignore_args=["value"])(first.__wrapped__)
    assert driver.deploy(lambda: [lenient("other"), second(value="b")]).finish() == ["a", "b"]


@pytest.mark.parametrize(("is_old", "result"), [(True, ["a", "b"]), (False, ["a", "new", "b"])])
def test_patch_applies_only_to_jobs_that_have_not_passed_it(driver, is_old, result):
    def job(ctx):
        values = [first("a"), *([first("new")] if patched("extra") else []), second("b")]
        ctx.sleep("pause", 1)
        assert patched("later")
        return values

    if is_old:
        driver.deploy(original).run()
        assert driver.deploy(job).replay().agrees
    assert driver.deploy(job).finish() == result


@pytest.mark.parametrize("notifies", [False, True])
@pytest.mark.parametrize("parks", [False, True])
def test_old_code_that_skips_a_patched_wait_freezes_the_job(driver, parks, notifies):
    """In a rolling deployment, an old worker can resume a job that a new one has parked."""

    def old(ctx):
        ctx.step("charge", int)
        if parks:
            ctx.wait_signal("shipped")

    def new(ctx):
        if patched("approval"):
            if notifies:
                ctx.step("notify", int)
            ctx.wait_signal("approved")
        old(ctx)

    driver.deploy(new).run()
    driver.signal("approved", False)
    assert "after the patch marker 'approval'. Stop the workers" in driver.deploy(old).run_until_frozen()


def test_child_job_that_becomes_a_step_with_its_name_is_a_divergence(driver):
    def old(ctx):
        child = SimpleNamespace(definition=driver.bench.services.registry.find("echo"), options=JobOptions())
        ctx.call(child, 1)

    driver.deploy(old).run()
    driver.run()
    echo = step(name="echo")(lambda value: value)
    assert "It returned without reaching 'echo#1'" in driver.deploy(lambda: echo(1)).run_until_frozen()


def test_patch_marker_before_a_wait_can_be_removed(driver):
    charge = step(name="charge")(lambda: 1)
    driver.deploy(lambda ctx: (patched("approval"), ctx.wait_signal("approved"), charge())).run()
    driver.signal("approved", True)
    assert driver.deploy(lambda ctx: (ctx.wait_signal("approved"), charge())).finish() == [True, 1]
    assert driver.row.errors == []


def test_patch_marker_can_be_removed(driver):
    driver.deploy(lambda ctx: patched("extra") and original(ctx)).run()
    assert driver.deploy(original).finish() == ["a", "b"]
    assert driver.replay().agrees


def test_unstorable_result_does_not_start_a_fallback(driver):
    def job():
        with suppress(Exception):
            return step(wrong_type)()
        return first("invoice")

    assert (driver.deploy(job).run().state, driver.names) == ("failed", [])


def test_imprecise_annotation_warns_if_a_value_changes_type(driver, caplog, monkeypatch):
    @step
    def precise() -> tuple[Quote, set[int]]:
        return Quote(Decimal(1), (date.min,)), {1}

    @step
    def imprecise() -> dict:
        return {"quote": Quote(Decimal(1), ())}

    @step
    def standard() -> dict:
        return {"price": Decimal(1)}

    monkeypatch.setattr(steps, "_warned_of_type", set())
    driver.deploy(lambda: [standard(), precise(), imprecise()]).finish()
    [warning] = [message for message in caplog.messages if "@step" in message]
    assert "imprecise#3" in warning


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int = 1


@pytest.mark.parametrize("kind", [FrozenError, StopIteration])
def test_unusual_exception_reaches_the_caller(driver, kind):
    def fail():
        raise kind

    def job(ctx):
        with pytest.raises(kind):
            ctx.step("named", fail)
        with pytest.raises(kind):
            step(fail)()
        ctx.sleep("pause", 1)

    driver.deploy(job).finish()
    assert driver.row.errors == []


def test_method_does_not_return_the_result_of_another_object(driver):
    class Biller:
        def __init__(self, order_id):
            self.order_id = order_id

        @step
        def charge(self) -> int:
            return self.order_id

    driver.deploy(lambda ctx: [Biller(1).charge(), ctx.sleep("pause", 1)]).run()
    assert "'self'" in driver.deploy(lambda: Biller(2).charge()).run().errors[0]["error"]
