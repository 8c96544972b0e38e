"""An unfinished call keeps its idempotency key when a deployment moves it, and two calls never share one."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.db import IntegrityError, connection, transaction

from django_belay import apatched, client, current_context, current_step, patched, step
from django_belay.engine.durable.calls import keys
from django_belay.exceptions import Cancel, Fail, LeaseLost, StepMismatch
from django_belay.records.reserved import CALL_KEY
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, done, expire_leases, last_error, reported

clock = programs.clock

#: The order and the key of each request, and the numbers of the requests during which the worker dies.
requests, unanswered = [], set()


@pytest.fixture(autouse=True)
def service(monkeypatch):
    requests.clear()
    unanswered.clear()
    unanswered.add(1)
    monkeypatch.setattr(keys, "asks_on_loop", {})


def send(order):
    requests.append((order, current_step().idempotency_key))
    if len(requests) in unanswered:
        raise LeaseLost


def start(function, **options):
    handle = programs.start(function, **options)
    expire_leases()
    return handle


def finish(handle):
    while (state := programs.finish(handle)) == "running":
        expire_leases()
    return state


def sent():
    """Return the requests, with their keys numbered in order of first use."""
    numbers = {}
    return [f"{order}{numbers.setdefault(key, len(numbers) + 1)}" for order, key in requests]


def key_records(handle):
    return [one.name.removeprefix(CALL_KEY) for one in client.get_steps(handle.id) if CALL_KEY in one.name]


def rerun(clock, function):
    deploy(function, max_attempts=5)
    clock.advance(2)
    drain()
    expire_leases()


@step
def charge(order, note=None):
    send(order)


@step
async def acharge(order):
    send(order)


@step(atomic=True)
def charge_atomically(order):
    Group.objects.create(name=order)
    send(order)


def charge_in_block(order):
    with transaction.atomic():
        Group.objects.create(name=order)
        charge(order)


@step
def charge_in_loop(order):
    async def call():
        send(order)

    async_to_sync(call)()


@step
def refund(order, result):
    done.append(f"refund {order} {result}")


@step(undo=refund, undo_unfinished=True)
def pay(order):
    send(order)
    return "paid"


@step(undo=refund, undo_unfinished=True)
async def apay(order):
    send(order)
    return "paid"


@step(undo=refund)
def book(order):
    if not done:
        raise LeaseLost
    return "booked"


@step(undo=refund, undo_unfinished=True, no_effect_on=PermissionError)
def decline(order):
    send(order)
    raise PermissionError


@step
def checkout(order):
    charge(order)


@pytest.mark.first_case
@pytest.mark.parametrize("call", [charge, charge_atomically, charge_in_block, charge_in_loop, pay])
def test_unguarded_addition(call):
    handle = start(lambda: call("a"))
    deploy(lambda: [do("screen"), call("a")])
    assert (finish(handle), sent(), done, reported()) == ("succeeded", ["a1", "a1"], ["screen"], "")


def test_unguarded_addition_to_an_async_job(monkeypatch):
    async def old():
        await acharge("a")

    async def new():
        await ado("screen")
        await acharge("a")

    monkeypatch.setattr(keys, "call_off_loop", lambda *_: pytest.fail("The event loop was blocked."))
    handle = start(old)
    deploy(new)
    assert (finish(handle), sent()) == ("succeeded", ["a1", "a1"])


@pytest.mark.first_case
@pytest.mark.parametrize("call", [charge, pay])
@pytest.mark.parametrize("change", ["step", "same step", "argument"])
def test_guard_is_false_for_a_job_that_has_begun_the_next_call(call, change):
    def new():
        if change == "argument":
            call("b" if patched("change") else "a")
        else:
            if patched("change"):
                (do if change == "step" else call)("b")
            call("a")
        return patched("later")

    handle = start(lambda: call("a"))
    deploy(new)
    assert (finish(handle), sent(), done, handle.result()) == ("succeeded", ["a1", "a1"], [], True)


def test_guard_is_true_after_a_moved_call():
    handle = start(lambda: charge("a"))
    deploy(lambda: [do("screen"), charge("a"), patched("later")][-1])
    assert (finish(handle), handle.result()) == ("succeeded", True)


@pytest.mark.parametrize("call", [charge, pay])
def test_guard_is_true_after_the_position_of_an_abandoned_call(call):
    handle = start(lambda: call("a"))
    deploy(lambda: [do("invoice"), patched("later")][-1])
    assert (finish(handle), handle.result()) == ("succeeded", True)


def test_guard_is_true_after_a_task_that_has_abandoned_a_call():
    def job(*orders):
        async def work():
            await ado("reserve")
            await asyncio.gather(*map(acharge, orders))

        async def main():
            await asyncio.create_task(work())
            return await apatched("later")

        return main

    handle = start(job("a"))
    deploy(job())
    assert (finish(handle), handle.result()) == ("succeeded", True)


@pytest.mark.first_case
@pytest.mark.parametrize("field", ["attempt", "name", "idempotency_key"])
@pytest.mark.parametrize("state", ["usable", "failed", pytest.param("read-only", marks=pytest.mark.postgres)])
def test_guard_ahead_of_a_failed_step_is_false_only_if_it_has_read_its_key(state, field):
    @step(max_attempts=1)  # The record of a retry would also make the guard false.
    def upload():
        info = current_step()
        with transaction.atomic():
            if state == "read-only":
                connection.cursor().execute("SET TRANSACTION READ ONLY")
            if state == "failed":
                with suppress(IntegrityError):
                    Group.objects.bulk_create([Group(name="red"), Group(name="red")])
            done.append(getattr(info, field))
            raise ConnectionError

    handle = start(lambda: upload())
    assert (len(done), "ConnectionError" in last_error(handle)) == (1, True)
    deploy(lambda: [patched("fix"), step(name="upload")(lambda: None)()][0])
    assert (finish(handle), handle.result()) == ("succeeded", field != "idempotency_key")


@pytest.mark.first_case
@pytest.mark.parametrize("failure", ["error", "timeout"])
@pytest.mark.parametrize("asks", [(False,), (True,), (True, False), (False, True)], ids=str)
def test_guard_ahead_of_a_failed_async_step_is_false_if_it_has_asked(clock, asks, failure):
    attempts, timeouts = list(asks), []

    @step(max_attempts=1)  # The record of a retry would also make the guard false.
    async def fetch(token):
        if attempts.pop(0):
            assert current_step().idempotency_key
        if failure == "timeout":
            timeouts[-1].reschedule(0)
            await asyncio.Event().wait()
        raise ConnectionError

    async def old():
        async with asyncio.timeout(None) as timeout:
            timeouts.append(timeout)
            await fetch(len(attempts))

    async def new():
        is_patched = await apatched("fix")
        await step(name="fetch")(asyncio.sleep)(0)
        return is_patched

    handle = start(old, max_attempts=5)
    if attempts:
        rerun(clock, old)
    deploy(new)
    assert (finish(handle), attempts, handle.result()) == ("succeeded", [], not any(asks))


def test_step_that_has_been_retried_keeps_its_position():
    @step
    def time_out():
        send("a")
        raise TimeoutError

    unanswered.clear()
    handle = start(lambda: time_out())
    deploy(lambda: [do("screen"), time_out()])
    assert (programs.freezes(handle), sent(), done) == (True, ["a1"] * 3, [])


def test_rollback_after_a_guarded_removal():
    handle = start(lambda: [patched("drop") or do("screen"), charge("a")])
    deploy(lambda: [do("screen"), charge("a")])
    assert (finish(handle), sent()) == ("succeeded", ["a1", "a1"])


def test_call_moves_into_a_step():
    handle = start(lambda: charge("a"))
    deploy(lambda: checkout("a"))
    assert (finish(handle), sent()) == ("succeeded", ["a1", "a1"])


def test_call_moves_inside_a_step():
    def checkout_with(*screens):
        return step(name="checkout")(lambda: [*map(do, screens), charge("a")])

    handle = start(lambda: checkout_with()())
    deploy(lambda: checkout_with("screen")())
    assert (finish(handle), sent()) == ("succeeded", ["a1", "a1"])


def test_call_moves_in_a_thread():
    def job(*screens):
        def work():
            return [*map(do, screens), charge("a")]

        with ThreadPoolExecutor() as pool:
            pool.submit(work).result()

    handle = start(lambda: job())
    deploy(lambda: job("screen"))
    assert (finish(handle), sent()) == ("succeeded", ["a1", "a1"])


def test_equal_calls_have_their_own_keys():
    unanswered.symmetric_difference_update({1, 2})
    handle = start(lambda: [charge("a"), charge("a"), charge("a")])
    deploy(lambda: [charge("a"), do("screen"), charge("a"), charge("a")])
    assert (finish(handle), sent()) == ("succeeded", ["a1", "a2", "a2", "a3"])


def test_concurrent_calls_take_their_keys_along():
    @step
    async def charge_slowly(order):
        send(order)
        if len(requests) == 1:
            await asyncio.sleep(10)  # The worker dies during the next request.

    def gather(*orders):
        async def job():
            await asyncio.gather(*map(charge_slowly, orders))

        return job

    unanswered.symmetric_difference_update({1, 2})
    handle = start(gather("a", "b"))
    deploy(gather("c", "b", "a"))
    assert (finish(handle), sorted(sent())) == ("succeeded", sorted(sent()[:2] * 2 + ["c3"]))


@step
def charge_or_give_up(order):
    with suppress(StepMismatch):
        send(order)


@pytest.mark.first_case
@pytest.mark.parametrize("call", [charge, pay, charge_or_give_up])
def test_job_freezes_before_it_sends_a_call_under_a_new_key(call):
    handle = start(lambda: call("a"), max_attempts=2)
    deploy(lambda: [call("b"), call("a")])
    with pytest.raises(StepMismatch):
        finish(handle)
    assert (handle.refresh().state, sent(), done) == ("paused", ["a1", "b1"], [])
    assert "fork the job" in last_error(handle)
    assert (finish(handle.fork()), sent()) == ("succeeded", ["a1", "b1", "a2"])


def test_job_does_not_freeze_because_arguments_differ_between_runs():
    notes = iter("xyx")
    unanswered.add(2)
    handle = start(lambda: charge("a", next(notes)))
    assert (finish(handle), sent(), reported()) == ("succeeded", ["a1"] * 3, "")


def test_call_moves_in_an_encrypted_job():
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        handle = start(lambda: charge("secret"), encrypted=True)
        deploy(lambda: [do("screen"), charge("secret")], encrypted=True)
        assert (finish(handle), sent()) == ("succeeded", ["secret1", "secret1"])
        assert not any(b"secret" in one.value for one in client.get_steps(handle.id))


def test_continuation_has_new_keys():
    def job(*screens):
        def bill(ctx, is_last: bool = False):
            [*map(do, screens), charge("a")]
            if not is_last:
                ctx.continue_as_new(is_last=True)

        return bill

    unanswered.symmetric_difference_update({1, 2})
    handle = start(job())
    deploy(job("screen"))
    assert (finish(handle), sent()) == ("succeeded", ["a1", "a2", "a2"])


def test_key_is_that_of_earlier_releases():
    handle = start(lambda: charge("a"))
    row = client.get_row(handle.id)
    digest = keys.fingerprint([int(row.inserted_at.timestamp()), row.kind, "charge#1"])
    assert requests == [("a", f"belay-{row.id}-{digest}")]


@pytest.mark.parametrize(("answers", "result"), [(True, "paid"), (False, None)])
def test_moved_call_is_undone_once(clock, answers, result):
    unanswered.update([] if answers else [2])
    handle = start(lambda: pay("a"))
    rerun(clock, lambda ctx: [do("screen"), pay("a"), ctx.wait_signal("go")])
    handle.cancel()
    assert (finish(handle), done) == ("cancelled", ["screen", f"refund a {result}"])


def test_moved_call_is_undone_if_the_job_fails_before_it():
    def new():
        do("screen")
        raise Fail("fraud")

    handle = start(lambda: pay("a"))
    deploy(new)
    assert (finish(handle), done) == ("failed", ["screen", "refund a None"])


def test_refusal_of_a_moved_call_does_not_cover_its_unanswered_attempt():
    handle = start(lambda: decline("a"), max_attempts=2)
    deploy(lambda: [do("screen"), decline("a")], give_up_on=PermissionError)
    assert (finish(handle), sent(), done) == ("failed", ["a1", "a1"], ["screen", "refund a None"])


def test_withdrawal_covers_the_former_name_of_a_call():
    def new(ctx):
        do("screen")
        pay("a")
        ctx.withdraw_undo(pay, "a")
        raise Fail("mail refused")

    handle = start(lambda: pay("a"))
    deploy(new)
    assert (finish(handle), done) == ("failed", ["screen"])


def test_moved_call_without_a_key_is_not_reported_as_unfinished():
    def new():
        do("screen")
        book("a")
        raise Fail("out of stock")

    handle = start(lambda: book("a"))
    deploy(new)
    assert (finish(handle), done, reported()) == ("failed", ["screen", "refund a booked"], "")


def test_call_moves_there_and_back(clock):
    def job(*orders):
        async def gather():
            await asyncio.gather(*(apay(order) for order in orders))
            raise Fail("out of stock")

        return gather

    unanswered.update([2, 3])
    handle = start(job("a"), max_attempts=5)
    rerun(clock, job("b", "a"))
    rerun(clock, job("a", "b"))
    # Whether a task still sends its request after the other has lost the lease is a race, so the counts vary.
    assert (finish(handle), set(sent())) == ("failed", {"a1", "b2"})
    assert sent().count("a1") >= 3
    assert sorted(done) == ["refund a paid", "refund b paid"]


def test_handler_keeps_its_key_in_a_cleanup_job(clock):
    def job(*screens):
        def wait(ctx):
            try:
                ctx.wait_signal("go")
            except Cancel:
                list(map(do, screens))
                charge("a")
                raise

        return wait

    start(job()).cancel()
    drain()
    expire_leases()
    rerun(clock, job("screen"))
    assert (sent(), done) == (["a1", "a1"], ["screen"])


def test_asking_for_a_key_does_not_cancel_a_step_halfway():
    @step
    def cancel_and_charge():
        client.cancel(current_context().id)
        send("a")

    unanswered.clear()
    assert (start(lambda: [cancel_and_charge(), do("next")]).refresh().state, sent()) == ("cancelled", ["a1"])


def test_fork_has_new_keys():
    handle = start(lambda: [do("reserve"), charge("a")], max_attempts=1)
    fork = handle.fork()
    assert key_records(fork) == []
    assert (finish(fork), sent()) == ("succeeded", ["a1", "a2"])


def test_only_steps_that_ask_for_their_keys_have_records():
    handle = start(lambda: [do("reserve"), charge("a"), pay("b")])
    assert (finish(handle), key_records(handle)) == ("succeeded", ["charge#2:1"])
    assert [one.name for one in handle.steps()] == ["do#1", "charge#2", "pay#3"]


def test_async_step_is_expected_to_do_what_it_did_before(monkeypatch):
    @step
    async def maybe(order):
        if order:
            send(order)

    async def job():
        for order in ("", "", "", "a", "b"):
            await maybe(order)

    blocked, call_off_loop = [], keys.call_off_loop
    monkeypatch.setattr(keys, "call_off_loop", lambda *args: blocked.append(call_off_loop(*args)))
    unanswered.clear()
    assert (key_records(start(job)), len(blocked)) == (["maybe#1:1", "maybe#4:1", "maybe#5:1"], 1)


@step
def release(order): ...


@step(undo=release, no_effect_on=PermissionError, max_attempts=1)
def declined(order):
    assert current_step().idempotency_key
    raise PermissionError


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("old", "new", "is_reported"),
    [(charge, do, True), (charge, charge, False), (declined, do, False)],
)
def test_unanswered_call_that_is_never_repeated_is_reported(clock, old, new, is_reported):
    handle = start(lambda: old("a"))
    rerun(clock, lambda: (do("screen"), new("a")))
    assert handle.refresh().state == "succeeded"
    assert ("never finished and was not called again" in reported()) == is_reported
