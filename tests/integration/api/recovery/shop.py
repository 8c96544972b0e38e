"""A shop whose jobs run the lines of their worker's release. Each step has an async twin with the same options.

A *purchase* names one line of one order, and must be charged once. No argument depends on the position of its call.

A payment has two other forms that make the same purchase: ``renamed_pay`` is another step, and ``delegated_pay`` is a child
job. The part ``pay or renamed_pay`` chooses with ``next_call_was()``.
"""

import asyncio
from contextlib import contextmanager
from functools import partial
from threading import current_thread as worker

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import (
    apatched,
    current_async_context,
    current_context,
    current_step,
    job,
    next_call_was,
    patched,
    step,
)
from django_belay.exceptions import SignalTimeout, StepMismatch
from tests.integration.api.recovery.jobs import hazard
from tests.integration.api.recovery.releases import PAYMENTS, get_original
from tests.integration.api.recovery.workers import Declined

RATES = {"shop": "1/m"}
RETRIES = {"max_attempts": 2, "backoff": [1], "retry_on": ConnectionError}
DEADLINE_S = 200
STEPS, ASYNC_STEPS = {}, {}
#: A block has steps of its own. A rolled-back call may get other arguments in the next run, such as a new primary key,
#: so a worker cannot tell it from another call of the same step that a release has put in its place.
BLOCK_STEPS = {}


def request_charge(purchase):
    hazard(f"before it charges {purchase}")
    charge = worker().ledger.charge(current_context().id, purchase, current_step())
    for _ in range(2):  # This is the worst moment to stop.
        hazard(f"after it charged {purchase}")
    return charge


def do_harmless_work(purchase):
    worker().ledger.note_work(current_context().id, purchase)
    hazard(f"in {purchase}")


def insert(purchase):
    """Write a row, so that a rollback removes the step's record."""
    Group.objects.get_or_create(name=purchase)
    do_harmless_work(purchase)


def insert_and_charge(purchase):
    insert(purchase)
    return request_charge(purchase)


@step
def refund(purchase: str, result: str | None) -> None:
    worker().pause_or_die(f"before it refunds {purchase}")
    worker().ledger.refund(current_context().id, purchase, result, current_step().idempotency_key)
    worker().pause_or_die(f"after it refunded {purchase}")


@step
def release_stock(purchase: str) -> None:
    worker().ledger.require_decision(current_context().id, f"released the stock of {purchase}")


def define(name, action, on_loop=None, **options):
    def function(order: str, purchase: str) -> str | None:
        try:
            return action(purchase)
        except BaseException:
            worker().stopped_in = order.rpartition(".")[2] if "." in order else "job", name
            raise

    async def afunction(order: str, purchase: str) -> str | None:
        if action is request_charge:
            _ = current_step().idempotency_key  # Async code usually asks for its key on the event loop.
        if on_loop:
            on_loop()
        return await sync_to_async(function)(order, purchase)

    STEPS[name] = step(name=name, **options)(function)
    BLOCK_STEPS[name] = step(name=f"{name}_in_block", **options)(function)
    ASYNC_STEPS[name] = step(name=f"a{name}", **options)(afunction)
    if name in PAYMENTS:
        define(f"renamed_{name}", action, on_loop, **options)


define("fraud", do_harmless_work)
define("label", do_harmless_work, **RETRIES)
define("lookup", do_harmless_work, rate="shop")
define("reserve", insert, undo=release_stock)
define("pay", request_charge, undo=refund)
define("pay_with_retries", request_charge, undo=refund, **RETRIES)
define("pay_with_rate", request_charge, undo=refund, rate="shop")
define("pay_by_reference", request_charge, undo=refund, undo_unfinished=True)
define("pay_for_good", request_charge, undo=refund, undo_unfinished=True)
define("pay_and_insert", insert_and_charge, undo=refund, undo_unfinished=True)
# Only their occurrence tells the two instalments apart.
define("pay_in_instalments", request_charge, undo=refund, ignore_args="purchase")


def list_purchases(order, part):
    part = get_original(part)
    return [f"{order}.{part}{suffix}" for suffix in ([".1", ".2"] if part == "pay_in_instalments" else [""])]


def get_lines(scope):
    return worker().release.scopes[scope]


def run_lines(scope, order):
    return [
        run_part(line.part, order)
        for line in get_lines(scope)
        if all(patched(patch) == result for patch, result in line.guards.items())
    ]


def repair(part, steps):
    """Return the first of two parts if an earlier run called it here, and otherwise the second."""
    first, _, second = part.partition(" or ")
    return second if second and not next_call_was(steps[first]) else first


def compute(order):
    """Stand for the code between two calls, which can have a bug or decide to fail the job."""
    hazard(f"in the code of {order}")
    if worker().decides_to_fail():
        current_context().fail("The order is invalid.")


@contextmanager
def noting_expiry(ledger, job_id):
    try:
        yield
    except SignalTimeout:
        ledger.note_decision(job_id, "misses its deadline")
        raise


def run_part(part, order):
    ctx, steps = current_context(), BLOCK_STEPS if order.endswith(".block") else STEPS
    match part := repair(part, steps):
        case "nothing":
            pass
        case "compute":
            compute(order)
        case "deadline":
            with noting_expiry(worker().ledger, ctx.id):
                ctx.wait_signal("packed", timeout=DEADLINE_S, newer=False)
        case _ if part.startswith("delegated_"):
            ctx.call(delegate, order, get_original(part))
        case "signal":
            ctx.wait_signal("packed", newer=False)
        case "sleep":
            ctx.sleep("cooling-off", 60)
        case "child":
            ctx.call(subcontract, f"{order}.child")
        case "edit":
            return worker().edits.run()
        case "step":
            outer_step(f"{order}.step")
        case "gather":
            run_lines("gather", f"{order}.gather")
        case "block":
            with transaction.atomic():
                run_lines("block", f"{order}.block")
                worker().stopped_in = "block", get_lines("block")[0].part
                hazard("in a block")
        case _:
            function = steps[part]
            for purchase in list_purchases(order, part):
                function(order, purchase)
            if get_original(part) == "pay_for_good":
                worker().ledger.withdraw(ctx.id, purchase)
                ctx.withdraw_undo(function, order, purchase)
                transaction.on_commit(partial(worker().ledger.note_withdrawn, purchase))
    return None


@step(**RETRIES)
def outer_step(order: str) -> None:
    run_lines("step", order)
    hazard("at the end of outer_step")


async def is_chosen(line):
    for patch, result in line.guards.items():
        if await apatched(patch) != result:
            return False
    return True


async def arun_lines(scope, order):
    lines = await sync_to_async(get_lines)(scope)
    return [await arun_part(line.part, order) for line in lines if await is_chosen(line)]


async def arun_part(part, order):
    ctx = current_async_context()
    match part := repair(part, ASYNC_STEPS):
        case "nothing":
            pass
        case "compute":
            await sync_to_async(compute)(order)
        case "deadline":
            with noting_expiry((await sync_to_async(worker)()).ledger, ctx.id):
                await ctx.wait_signal("packed", timeout=DEADLINE_S, newer=False)
        case _ if part.startswith("delegated_"):
            await ctx.call(delegate, order, get_original(part))
        case "signal":
            await ctx.wait_signal("packed", newer=False)
        case "sleep":
            await ctx.sleep("cooling-off", 60)
        case "child":
            await ctx.call(subcontract, f"{order}.child")
        case "edit":
            return await (await sync_to_async(worker)()).edits.arun()
        case "step":
            await aouter_step(f"{order}.step")
        case "gather":
            chosen = [line.part for line in await sync_to_async(get_lines)(part) if await is_chosen(line)]
            await gather(chosen, f"{order}.gather")
        case "block":
            await sync_to_async(run_part)(part, order)
        case _:
            for purchase in list_purchases(order, part):
                await ASYNC_STEPS[part](order, purchase)
            if get_original(part) == "pay_for_good":
                ledger = await sync_to_async(lambda: worker().ledger)()
                await sync_to_async(ledger.withdraw)(ctx.id, purchase)
                await ctx.withdraw_undo(ASYNC_STEPS[part], order, purchase)
                ledger.note_withdrawn(purchase)
    return None


async def gather(parts, order):
    coroutines = []
    try:
        for part in parts:
            coroutines.append(create_coroutine(part, order))
    except StepMismatch:
        for coroutine in coroutines:  # Python would warn that it was never awaited.
            coroutine.close()
        raise
    await asyncio.gather(*coroutines)


def create_coroutine(part, order):
    """Return a step's own coroutine or, for a part that makes several calls, one that is named after it."""
    if part in ASYNC_STEPS and get_original(part) not in ("pay_for_good", "pay_in_instalments"):
        return ASYNC_STEPS[part](order, *list_purchases(order, part))
    return arun_part(part, order)


@step(**RETRIES)
async def aouter_step(order: str) -> None:
    await arun_lines("step", order)
    await sync_to_async(hazard)("at the end of outer_step")


define_job = partial(job, max_attempts=3, backoff=[1], give_up_on=Declined)


def begin():
    worker().ledger.begin(current_context().id, worker().release)


@define_job(kind="recovery.checkout")
def checkout(order: str) -> list:
    begin()
    results = run_lines("job", order)
    hazard("at its end")
    return results


@define_job(kind="recovery.acheckout")
async def acheckout(order: str) -> list:
    await sync_to_async(begin)()
    results = await arun_lines("job", order)
    await sync_to_async(hazard)("at its end")
    return results


@define_job(kind="recovery.subcontract")
def subcontract(order: str) -> None:
    begin()
    run_lines("child", order)
    hazard("at its end")


@define_job(kind="recovery.delegate")
def delegate(order: str, part: str) -> None:
    begin()
    run_part(part, order)
    hazard("at its end")
