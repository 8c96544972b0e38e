"""One release serves the jobs from before and after a change that was deployed without a guard."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import copy_context

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import (
    approvals,
    client,
    current_context,
    current_step,
    next_call_was,
    patched,
    replay,
    step,
)
from django_belay.contract import envelope
from django_belay.engine.durable.history import step_records
from django_belay.exceptions import ConfigurationError, LeaseLost, StepMismatch
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, done, finish, later, start

pytestmark = pytest.mark.release

clock = programs.clock


@step
def check():
    done.append("check")


@step
def charge():
    done.append("charge")


@step
async def acharge():
    done.append("charge")


def wait():
    current_context().wait_signal("go")


STARTS = {
    "call": lambda: current_context().call(later, "later"),
    "spawn": lambda: current_context().spawn("child", later, {"what": "later"}),
    "enqueue": lambda: later.enqueue("later").id,
}
# The code before a mistake, the mistake, the repair, and the work of one job that has started under each.
REPAIRS = {
    "added": (
        charge,
        lambda: [check(), charge()],
        lambda: [next_call_was(charge) or check(), charge()],
        "charge check charge check charge",
    ),
    "removed": (
        lambda: [check(), charge()],
        charge,
        lambda: [next_call_was(check) and check(), charge()],
        "check charge charge charge",
    ),
    "swapped": (
        lambda: [check(), charge()],
        lambda: [charge(), check()],
        lambda: [check(), charge()] if next_call_was(check) else [charge(), check()],
        "check charge charge check charge check",
    ),
    **{
        f"added before {name}": (
            begin,
            lambda begin=begin: [check(), begin()],
            lambda begin=begin: [next_call_was(later) or check(), begin()],
            "later check later check later",
        )
        for name, begin in STARTS.items()
    },
    **{
        f"added {name}": (
            charge,
            lambda begin=begin: [begin(), charge()],
            lambda begin=begin: [next_call_was(charge) or begin(), charge()],
            "charge later charge later charge",
        )
        for name, begin in STARTS.items()
    },
}


def in_job(calls):
    return lambda: [do("hold"), calls(), wait(), do("end")]


def in_step(calls):
    return lambda: step(name="outer")(in_job(calls))()


def in_pool(calls):
    def main():
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: [do("hold"), calls()]).result()
        wait()

    return main


@pytest.mark.parametrize(
    ("change", "place"),
    [*((change, in_job) for change in REPAIRS), ("added", in_pool)]
    + [(change, in_step) for change in ("added", "added before call", "added before spawn", "added enqueue")],
)
def test_repair(change, place):
    *releases, work = REPAIRS[change]
    handles = [start(place(calls)) for calls in releases]
    assert [replay(handle.id).agrees for handle in handles] == [True] * 3
    assert [finish(handle) for handle in handles] == ["succeeded"] * 3
    assert sorted(one for one in done if one not in ("hold", "end")) == sorted(work.split())


def test_repair_in_tasks():
    def job(has_check):
        async def process():
            if has_check():
                await ado("check")
            await acharge()

        async def main(ctx):
            await asyncio.gather(process(), process())
            await ctx.wait_signal("go")

        return main

    handles = [start(job(one)) for one in (lambda: False, lambda: True, lambda: not next_call_was(acharge))]
    assert [finish(handle) for handle in handles] == ["succeeded"] * 3
    assert (done.count("check"), done.count("charge")) == (4, 6)


def test_next_call_can_be_in_a_new_task():
    answers = []

    async def process():
        await acharge()

    async def main(ctx):
        answers.append((next_call_was(acharge), next_call_was(ado)))
        await asyncio.gather(process())
        answers.append((next_call_was(acharge), next_call_was(ado)))
        await ado("end")
        await ctx.wait_signal("go")

    finish(start(main))
    assert answers == [(False, False), (False, False), (True, False), (False, True)]


def test_answers_follow_the_calls_and_record_nothing(clock):
    answers, targets = [], [check, charge, later, "approval"]

    def ask():
        answers.append([target for target in targets if next_call_was(target)])

    def main(ctx):
        for call in (check, STARTS["enqueue"], charge, lambda: ctx.sleep("pause", 1), check, STARTS["spawn"]):
            ask()
            call()
        ask()
        approvals.request("Pay?")

    handle = start(main)
    finish(handle)
    records, answers[:] = client.get_steps(handle.id), []
    replay(handle.id)
    assert answers == [[check], [later], [charge], [check], [check], [later], ["approval"]]
    approvals.approve(handle.id, by="Ann")
    drain()
    assert (handle.refresh().state, answers[7:]) == ("succeeded", answers[:7])
    assert not any("patch" in one.name for one in records)


@step
def release(): ...


def fail():
    raise ConnectionError


def crash():
    raise LeaseLost


def caught(call):
    with suppress(ConnectionError):
        call()
    wait()


def rolled_back(call):
    with transaction.atomic():
        call()
        crash()


@step(undo=release)
def undoable():
    crash()


@pytest.mark.parametrize(
    ("target", "around", "expected"),
    [
        pytest.param(step(fail), caught, True, id="caught"),
        pytest.param(step(fail), None, True, id="raised"),
        pytest.param(step(max_attempts=2, backoff=[60])(fail), None, True, id="backing off"),
        pytest.param(
            step(name="x")(lambda: current_step().idempotency_key and crash()), None, True, id="key"
        ),
        pytest.param(undoable, None, True, id="undo"),
        pytest.param(step(name="x")(lambda: Group.objects.create().pk), rolled_back, True, id="rolled back"),
        pytest.param(step(crash), None, False, id="no trace"),
    ],
)
def test_call_without_a_result(clock, target, around, expected):
    answers = []
    handle = start(lambda: around(target) if around else target())
    deploy(lambda: answers.append((next_call_was(target), next_call_was(charge))))
    replay(handle.id)
    assert set(answers) == {(expected, False)}


@pytest.mark.parametrize("begin", ["spawn", "enqueue"])
@pytest.mark.parametrize("is_async", [False, True])
def test_record_without_a_kind(monkeypatch, begin, is_async):
    """Releases before 1.4 wrote such records."""

    def without_kinds(*, name, value):
        data = envelope.decode(value)
        for field in ("kind", "kinds", "by") if name.startswith(("$nested:$spawn", "$effects")) else ():
            data["value"].pop(field, None)
        return new_step(name=name, value=envelope.encode(data))

    def ask(ctx):
        answers.append((next_call_was(later), next_call_was(other)))
        raise LeaseLost

    async def aask(ctx):
        ask(ctx)

    answers, new_step, other = [], step_records.NewStep, deploy(lambda: None, "programs.other")
    monkeypatch.setattr(step_records, "NewStep", without_kinds)
    handle = start(lambda: [STARTS[begin](), wait()])
    deploy(aask if is_async else ask)
    handle.signal("go")
    drain()
    assert answers == [(True, False)]


def test_renamed_job_and_method():
    class Till:
        @step
        def open(self): ...

    answers = []
    child = deploy(lambda: None, "programs.child")
    handle = start(lambda ctx: [Till().open(), ctx.call(child), wait()])
    child = deploy(lambda: None, "programs.renamed", aliases=["programs.child"])
    deploy(lambda: answers.extend([next_call_was(Till().open), Till().open(), next_call_was(child)]))
    replay(handle.id)
    assert answers == [True, None, True]


def test_mismatch_names_the_repair():
    handle = start(lambda: [charge(), wait()])
    deploy(lambda: check())
    with pytest.raises(StepMismatch, match=r"next_call_was\(\)"):
        finish(handle)


def test_outside_a_job():
    assert (next_call_was(charge), next_call_was(later)) == (False, False)
    with pytest.raises(ConfigurationError, match="needs a @step function"):
        next_call_was(wait)


def test_plain_thread_is_rejected():
    def ask():
        with pytest.raises(ConfigurationError, match="no position"):
            next_call_was(charge)
        done.append("rejected")

    def main():
        thread = threading.Thread(target=copy_context().run, args=[ask])
        thread.start()
        thread.join()

    start(main)
    assert done == ["rejected"]


@pytest.mark.parametrize("is_guarded", [False, True])
def test_rewording_an_approval_needs_a_guard(is_guarded):
    handle = start(lambda: bool(approvals.request("Pay?")))
    deploy(lambda: bool(approvals.request("Pay now?" if not is_guarded or patched("prompt") else "Pay?")))
    approvals.approve(handle.id, by="Ann")
    with nullcontext() if is_guarded else pytest.raises(StepMismatch, match="different value for 'prompt'"):
        drain(with_scheduled=True)
    assert handle.refresh().state == ("succeeded" if is_guarded else "paused")


@pytest.mark.parametrize(
    ("following", "is_guarded", "state", "work"),
    [
        (charge, False, "paused", ["charge", "old"]),
        (int, False, "paused", ["new", "old"]),
        (int, True, "succeeded", ["old"]),
    ],
    ids=["before a step", "before a wait", "guarded"],
)
def test_changing_the_arguments_of_an_enqueue_needs_a_guard(following, is_guarded, state, work):
    handle = start(lambda: [later.enqueue("old").id, following(), wait()])
    deploy(
        lambda: [later.enqueue("new" if not is_guarded or patched("x") else "old").id, following(), wait()]
    )
    with suppress(StepMismatch):
        finish(handle)
    drain()
    assert (handle.refresh().state, sorted(done)) == (state, work)
