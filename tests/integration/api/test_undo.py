"""A step with ``undo=`` is undone if its job is aborted, wherever the job stopped."""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import Budget, Cost, client, step
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, InvalidInput, LeaseLost
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import (
    cancel_frozen,
    cleanup_jobs,
    deploy,
    do,
    done,
    fail_once,
    finish,
    last_error,
    reported,
    start,
)

clock = programs.clock


@dataclass
class Receipt:
    amount: Decimal


@step
def refund(result, group: Group, currency: str, note="unchanged"):
    done.append((result, group, currency, note))


@step(undo=refund)
def charge(gateway, group: Group, currency: str = "EUR") -> Receipt:
    return Receipt(Decimal("1.10"))


@step
def release(item, result):
    done.append(f"release {item}" + ("" if result else "?"))


def perform(item, then=None):
    done.append(item)
    if then:
        then()
    return item


book = step(name="book", undo=release, cost=Cost(usd=1))(perform)
reserve = step(name="reserve", undo=release, undo_unfinished=True)(perform)
insert = step(name="insert", undo=release, atomic=True)(perform)


@step(undo=release)
async def abook(item):
    await asyncio.sleep(0)
    return perform(item)


def write():
    Group.objects.create(name=str(len(done)))


def die():
    raise LeaseLost


def fail(function):
    """Run a job that fails after calling a function, and then its cleanup."""
    handle = start(lambda ctx: [function(ctx), ctx.fail("no")], max_attempts=1)
    assert finish(handle) == "failed"
    return handle


def abort(handle):
    """Run a job until it fails, or cancel it once it is frozen. Then run its cleanup."""
    if finish(handle) != "failed":
        cancel_frozen(handle)
    return handle


def test_undo_gets_the_arguments_that_it_names_and_the_typed_result():
    group = Group.objects.create(name="buyer")
    fail(lambda ctx: charge(object(), group))
    assert (done, reported()) == ([(Receipt(Decimal("1.10")), group, "EUR", "unchanged")], "")


def test_undos_and_other_compensations_run_newest_first():
    fail(lambda ctx: [book("a"), ctx.on_abort(do, "mark"), insert("b")])
    assert done == ["a", "b", "release b", "mark", "release a"]


def test_job_that_succeeds_after_a_retry_undoes_nothing():
    assert finish(start(lambda: [book("a"), reserve("b", fail_once)]), interrupt=True) == "succeeded"
    assert (done, cleanup_jobs(), reported()) == (["a", "b", "b"], [], "")


def test_step_that_exceeds_the_budget_is_undone_once_there_is_more():
    finish(deploy(lambda: book("a")).using(budget=Budget(usd="0.5")).enqueue())
    [cleanup] = cleanup_jobs()
    cleanup.retry(budget=Budget(usd=1))
    drain()
    assert (done, reported()) == (["a", "release a"], "")


def test_budget_that_stops_a_job_before_on_abort_is_reported():
    def main(ctx):
        for item in "ab":
            ctx.on_abort(do, ctx.step(item, str, cost=Cost(usd=1)))

    finish(deploy(main).using(budget=Budget(usd="1.5")).enqueue())
    assert "Its budget stopped it after step 'b'" in reported()


@pytest.mark.first_case
@pytest.mark.parametrize("ending", [die, fail_once])
@pytest.mark.parametrize(
    ("function", "undone", "is_reported"),
    [(book, [], True), (reserve, ["release a?"], False), (insert, [], False)],
)
def test_step_without_a_result(function, undone, is_reported, ending, clock):
    handle = start(lambda: function("a", ending), max_attempts=1)
    clock.advance(3600)
    assert finish(handle) == ("failed" if function is insert else "paused")
    abort(handle)
    assert (done, "did not run" in reported()) == (["a", *undone], is_reported)


def test_each_step_of_a_block_that_rolls_back_has_its_own_outcome():
    def main(ctx):
        with transaction.atomic():
            book("remote")
            book("row", write)
            reserve("both", write)
            raise ConnectionError

    cancel_frozen(start(main, max_attempts=1))
    assert done[3:] == ["release both?", "release remote"]
    assert "'book#2' failed, was interrupted or was rolled back" in reported()
    assert "needs attention" in reported()


def test_attempts_with_other_arguments_are_undone_once_and_reported():
    items = itertools.count(1)
    hire = step(name="hire", undo=release, backoff=[60])(perform)  # Its next attempt is in a new run.
    finish(start(lambda ctx: [hire(next(items), fail_once), ctx.fail("no")]))
    assert done == [1, 2, "release 2"]
    assert "had different arguments" in reported()


class Declined(Exception):
    pass


answers = []


def request(item):
    done.append(item)
    if answer := answers.pop(0):
        raise answer
    return item


async def arequest(item):
    return request(item)


def define(name, function, **options):
    return step(name=name, undo=release, no_effect_on=Declined, **options)(function)


# Two attempts are made by the job, by the step in a new run, or by the step in place.
pay = define("pay", request, max_attempts=1)
rent = define("rent", request, undo_unfinished=True, max_attempts=1)
insist = define("insist", request, undo_unfinished=True, max_attempts=2, backoff=[60])
hurry = define("hurry", request, undo_unfinished=True, max_attempts=2)
arent = define("arent", arequest, undo_unfinished=True, max_attempts=1)
delegate = define("delegate", lambda item: step(max_attempts=2)(request)(item), undo_unfinished=True)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("replies", "undone"),
    [
        ([Declined, Declined], []),
        ([Declined, ExceptionGroup("", [Declined()])], []),
        ([Declined, ExceptionGroup("", [Declined(), TimeoutError()])], ["release a?"]),
        ([TimeoutError, Declined], ["release a?"]),
        ([Declined, TimeoutError], ["release a?"]),
        ([Declined, None], ["release a"]),
    ],
)
@pytest.mark.parametrize("function", [pay, rent, insist, hurry, arent])
def test_call_is_left_alone_only_if_no_attempt_had_an_effect(function, replies, undone):
    async def amain(ctx):
        await arent("a")
        await ctx.fail("no")

    answers[:] = replies
    main = amain if function is arent else lambda ctx: [function("a"), ctx.fail("no")]
    handle = deploy(main, max_attempts=1 if function in (insist, hurry) else 2).enqueue()
    assert (finish(handle), done[:2]) == ("paused" if undone == ["release a?"] else "failed", ["a", "a"])
    abort(handle)
    if function is pay and undone == ["release a?"]:
        assert (done[2:], "did not run" in reported()) == ([], True)
    else:
        assert (done[2:], reported()) == (undone, "")


def test_attempt_of_a_dead_worker_is_undone_although_the_next_is_declined(clock):
    answers[:] = LeaseLost, Declined
    handle = start(lambda: rent("a"), max_attempts=2)
    clock.advance(3600)
    cancel_frozen(handle)
    assert (done, reported()) == (["a", "a", "release a?"], "")


def test_unanswered_attempt_of_an_inner_step_is_undone():
    answers[:] = TimeoutError, Declined
    cancel_frozen(start(lambda: delegate("a"), max_attempts=1))
    assert done == ["a", "a", "release a?"]


def test_declined_call_that_the_job_catches_is_not_undone():
    def main(ctx):
        with suppress(Declined):
            rent("a")
        rent("b")
        ctx.fail("no")

    answers[:] = Declined, None
    finish(deploy(main).enqueue(), interrupt=True)
    assert (done, reported()) == (["a", "b", "release b"], "")


@pytest.mark.parametrize("first", [Declined, TimeoutError])
def test_other_arguments_are_reported_only_if_their_attempt_may_have_had_an_effect(first):
    answers[:], items = [first, Declined, None], iter("abb")
    finish(start(lambda ctx: [pay(next(items)), ctx.fail("no")]))
    assert (done[3:], "had different arguments" in reported()) == (["release b"], first is TimeoutError)


def test_step_with_an_undo_that_a_job_defines_fails_only_if_it_is_called():
    def main(ctx):
        late = step(undo=step(lambda item: None))(perform)  # An import in the job does the same.
        do("other work")
        late("a")

    assert "import that module at startup" in last_error(fail(main))
    assert (done, reported()) == (["other work"], "")


def test_argument_that_cannot_be_stored_keeps_the_step_from_running():
    assert "release.item" in last_error(fail(lambda ctx: book(object())))
    assert (done, reported()) == ([], "")


def test_arguments_are_encrypted_with_the_job():
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        handle = start(lambda: reserve("secret", lambda: 1 / 0), encrypted=True)
        cancel_frozen(handle)
    assert (done[-2:], reported()) == (["secret", "release secret?"], "")
    assert not any(b"secret" in one.value for one in storage_for_client().storage.get_steps(handle.id))


def test_withdrawal_concerns_the_earlier_calls_with_its_arguments():
    def main(ctx):
        book("a")
        book("b")
        step(lambda: ctx.withdraw_undo(book, item="a", then=None))()
        book("a")
        ctx.sleep("pause", 5)
        ctx.fail("no")

    finish(deploy(main).enqueue(), interrupt=True)
    assert done[3:] == ["release a", "release b"]


@step(undo=release, ignore_args=["item"])
def enroll(item, group=None):
    if group:
        group.save()
    return item


def test_withdrawal_tells_calls_apart_by_ignored_and_changed_arguments():
    def main(ctx):
        enroll("a", group := Group(name="new"))
        enroll("b")
        enroll("c")
        ctx.sleep("pause", 5)
        ctx.withdraw_undo(enroll, "a", group)
        ctx.withdraw_undo(enroll, "b")

    assert (last_error(fail(main)), done) == ("no", ["release c"])


hold = step(name="hold", undo=release, ignore_args=["then"])(perform)


def test_withdrawal_with_a_reused_dictionary_and_another_client():
    def main(ctx):
        request = {}
        for seat in "abc":
            request["seat"] = seat
            hold(request, lambda: None)
        ctx.withdraw_undo(hold, {"seat": "a"}, object())
        ctx.withdraw_undo(hold, request)

    assert (last_error(fail(main)), done[3:]) == ("no", ["release {'seat': 'b'}"])


def test_withdrawal_of_an_unknown_call_is_an_error():
    handle = start(lambda ctx: [book("a"), ctx.withdraw_undo(book, "b")])
    assert finish(handle) == "paused"
    assert "no earlier call" in last_error(handle)


def test_step_that_was_recorded_without_an_undo_has_none():
    former = step(name="book")(perform)
    handle = start(lambda ctx: [former("a"), former("b"), ctx.wait_signal("go")])
    deploy(
        lambda ctx: [
            book("a"),
            book("b"),
            ctx.wait_signal("go"),
            ctx.withdraw_undo(book, "a"),
            ctx.fail("no"),
        ]
    )
    assert (finish(handle), last_error(handle), done) == ("failed", "no", ["a", "b"])


def test_cancellation_does_not_come_between_a_step_and_a_withdrawal():
    def main(ctx):
        book("a")
        ctx.wait_signal("go")
        ctx.step("confirm", lambda: client.cancel(ctx.id) and None)
        ctx.withdraw_undo(book, "a")
        do("ship")

    assert (finish(start(main)), done) == ("cancelled", ["a"])


@pytest.mark.parametrize("is_mixed", [False, True])
def test_withdrawal_in_a_block_that_rolls_back(is_mixed):
    def main(ctx):
        book("a")
        with transaction.atomic():
            step(write)()
            if is_mixed:
                do("remote")
            ctx.withdraw_undo(book, "a")
            raise ConnectionError

    abort(start(main, max_attempts=1))
    assert (done[-1], "was withdrawn" in reported()) == ("remote" if is_mixed else "release a", is_mixed)


def test_concurrent_steps_are_undone_and_withdrawn():
    async def main(ctx):
        await asyncio.gather(*map(abook, "abc"))
        await ctx.withdraw_undo(abook, "b")
        await ctx.fail("no")

    finish(deploy(main).enqueue(), interrupt=True)
    assert sorted(done) == ["a", "b", "c", "release a", "release c"]


def test_fork_starts_at_the_first_undone_step():
    def main(ctx):
        do("mail")
        book("final")
        ctx.withdraw_undo(book, "final")
        step(lambda: [do("inner"), book("a")])()
        book("b")
        fail_once()

    original = start(main, give_up_on=ConnectionError)
    done.clear()
    with pytest.raises(InvalidInput, match="undone"):
        original.fork("book#4")
    assert (finish(original.fork()), done) == ("succeeded", ["a", "b"])


def test_fork_cannot_start_inside_a_step_that_will_be_undone():
    original = start(lambda ctx: [book("a", lambda: [do(1), do(2)]), ctx.wait_signal("go")])
    with pytest.raises(InvalidInput, match="Fork from 'book#1'"):
        original.fork("book#1/do#2", replace=True)
    assert finish(original.fork("book#1/do#2", replace=True, force=True)) == "succeeded"
    assert done == ["a", 1, 2, "release a", "a", 2]


@pytest.mark.parametrize(("function", "then"), [(reserve, ["release a?", "a", 1]), (book, ["a"])])
def test_default_fork_repeats_all_of_an_unfinished_step_if_it_is_undone(function, then):
    original = start(lambda ctx: function("a", lambda: [do(1), ctx.wait_signal("go")]))
    assert (finish(original.fork(replace=True)), done[2:]) == ("succeeded", then)


def test_default_fork_repeats_all_of_a_step_that_may_still_finish():
    forks = []
    start(
        lambda ctx: [
            book("a", lambda: [do(1), forks or forks.append(client.fork(ctx.id, replace=True))]),
            do(2),
        ]
    )
    assert (finish(forks[0]), done) == ("succeeded", ["a", 1, "release a", "a", 1, 2])


def test_fork_keeps_a_caught_failure_that_was_not_undone():
    def main(ctx):
        with suppress(ConnectionError):
            book("first choice", fail_once)
        book("b")
        fail_once("end")

    assert finish(start(main, give_up_on=ConnectionError).fork()) == "succeeded"
    assert done == ["first choice", "b", "release b", "b"]


def test_fork_of_a_failed_job_waits_for_the_undo_of_what_it_repeats():
    original = deploy(lambda: [book("a"), reserve("b", fail_once)], give_up_on=ConnectionError).enqueue()
    drain(limit=1)
    assert (finish(original.fork()), done) == ("succeeded", ["a", "b", "release b?", "b"])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"undo": perform}, "must be a @step function"),
        ({"undo": refund}, "'group' of refund.. would get no value.*item, then"),
        ({"undo": step(lambda *items: None)}, "cannot be passed by name"),
        ({"undo_unfinished": True}, "needs undo"),
        ({"no_effect_on": KeyError}, "no_effect_on needs undo"),
        ({"undo": release, "no_effect_on": "KeyError"}, "no_effect_on.*an exception class"),
    ],
)
def test_undo_that_cannot_be_called_is_rejected(options, message):
    with pytest.raises(ConfigurationError, match=message):
        step(**options)(perform)
