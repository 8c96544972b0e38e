"""A trip whose steps have ``undo=``. Each part of its plan returns the work that it has done.

A *charge* is remote and is undone by its result. A *hold* is remote too, but is undone by a reference that a job shares with
its forks. A *seat* is a database row.
"""

import asyncio
from contextlib import suppress
from threading import current_thread as worker

from asgiref.sync import sync_to_async
from django.db import transaction

from django_belay import Cost, current_async_context, current_context, current_step, job, step
from tests.integration.api.recovery.jobs import SoldOut, hazard, print_label, ship
from tests.integration.api.recovery.workers import Declined

PRICE = Cost(usd=1)
RETRIES = {"max_attempts": 2, "backoff": [1], "retry_on": ConnectionError}


def perform(kind, reference):
    hazard(f"before the {kind} of {reference}")
    work = worker().ledger.perform(current_context().id, current_step().name, kind, reference)
    hazard(f"after {work}")
    return work


def reverse(reference, result):
    worker().ledger.take_turn(current_context().id)
    hazard(f"before it undoes {reference}")
    worker().ledger.reverse(current_context().id, reference, result, current_step().idempotency_key)
    hazard(f"after it undid {reference}")


@step(give_up_on=Declined)
def undo(reference: str, result: list[str] | None) -> None:
    reverse(reference, result)


@step(give_up_on=Declined)
async def aundo(reference: str, result: list[str] | None) -> None:
    await sync_to_async(reverse)(reference, result)


@step(undo=undo, cost=PRICE)
def charge(reference: str) -> list[str]:
    return [perform("charge", reference)]


@step(undo=undo, undo_unfinished=True, cost=PRICE, **RETRIES)
def hold(reference: str) -> list[str]:
    return [perform("hold", reference)]


@step(undo=undo, cost=PRICE)
def seat(reference: str) -> list[str]:
    return [perform("seat", reference)]


@step(undo=undo, atomic=True, cost=PRICE, **RETRIES)
def atomic_seat(reference: str) -> list[str]:
    return [perform("atomic seat", reference)]


@step(undo=undo, undo_unfinished=True, give_up_on=SoldOut)
def hold_in_vain(reference: str) -> list[str]:
    perform("hold", reference)
    raise SoldOut


@step(undo=aundo, cost=PRICE)
async def acharge(reference: str) -> list[str]:
    return [await sync_to_async(perform)("charge", reference)]


@step(undo=aundo, undo_unfinished=True, cost=PRICE, **RETRIES)
async def ahold(reference: str) -> list[str]:
    return [await sync_to_async(perform)("hold", reference)]


@step
def unlock() -> None:
    worker().ledger.unlock(current_context().id)
    hazard("in unlock")


def mixed_block(reference):
    with transaction.atomic():
        works = seat(f"{reference}a") + charge(f"{reference}b") + seat(f"{reference}c")
        hazard("in a block")
    return works


def block_after_rollback(reference):
    with transaction.atomic():
        with suppress(SoldOut), transaction.atomic():
            seat(f"{reference}a")
            raise SoldOut
        return hold(f"{reference}b") + seat(f"{reference}c")


@step(**RETRIES)
def nested(reference: str) -> list[str]:
    works = charge(f"{reference}a") + hold(f"{reference}b")
    hazard("in an outer step")
    return works


@step(undo=undo, atomic=True)
def charge_in_atomic_seat(reference: str) -> list[str]:
    return [perform("atomic seat", reference), *charge(f"{reference}a")]


@step(undo=undo, undo_unfinished=True)
def charge_in_hold(reference: str) -> list[str]:
    return [perform("hold", reference), *charge(f"{reference}a")]


@step(undo=undo)
def charge_with_labels(reference: str) -> list[str]:
    work = perform("charge", reference)
    print_label()
    print_label()
    return [work]


def second_choice(reference):
    with suppress(SoldOut):
        hold_in_vain(f"{reference}a")
    return hold(f"{reference}b")


def withdrawn(reference):
    works = charge(reference)
    print_label()
    with worker().ledger.withdrawing(current_context().id, *works):
        current_context().withdraw_undo(charge, reference)
    return works


def withdrawn_in_block(reference):
    works = charge(reference)
    with worker().ledger.withdrawing(current_context().id, *works), transaction.atomic():
        works += seat(f"{reference}a")
        current_context().withdraw_undo(charge, reference)
        hazard("in a block")
    return works


def wait(reference):
    current_context().wait_signal("packed", newer=False)
    return []


def child(reference):
    return current_context().call(travel, reference, ["hold", "charge"], None)


def locked(reference):
    try:
        return hold(f"{reference}a") + charge(f"{reference}b") + wait(reference)
    finally:
        unlock()


async def awithdrawn(reference):
    works, ledger = await acharge(reference), await sync_to_async(lambda: worker().ledger)()
    with ledger.withdrawing(current_context().id, *works):
        await current_async_context().withdraw_undo(acharge, reference)
    return works


async def alocked(reference):
    try:
        works = await ahold(reference)
        await current_async_context().wait_signal("packed", newer=False)
        return works
    finally:
        await sync_to_async(unlock)()


async def concurrent(reference):
    first, second = await asyncio.gather(acharge(f"{reference}a"), ahold(f"{reference}b"))
    return first + second


SYNC_PARTS = [
    charge,
    hold,
    atomic_seat,
    mixed_block,
    block_after_rollback,
    nested,
    charge_in_atomic_seat,
    charge_in_hold,
    charge_with_labels,
    second_choice,
    withdrawn,
    withdrawn_in_block,
    wait,
    child,
    locked,
]
ASYNC_PARTS = [acharge, ahold, awithdrawn, alocked, concurrent]
PARTS = {part.__name__: part for part in (*SYNC_PARTS, *ASYNC_PARTS)}
OPTIONS = {"serial": lambda key: key, "max_attempts": 2, "backoff": [1], "give_up_on": Declined}


def begin():
    worker().ledger.begin(worker().job_id)


@job(kind="recovery.travel", **OPTIONS)
def travel(order: str, plan: list[str], key: str | None) -> list[str]:
    begin()
    works = []
    for part, name in enumerate(plan):
        works += PARTS[name](f"{order}.{part}")
        hazard(f"after {name}")
    ship(works)
    hazard("after shipping")
    return works


@job(kind="recovery.atravel", **OPTIONS)
async def atravel(order: str, plan: list[str], key: str | None) -> list[str]:
    await sync_to_async(begin)()
    works = []
    for part, name in enumerate(plan):
        function = PARTS[name] if PARTS[name] in ASYNC_PARTS else sync_to_async(PARTS[name])
        works += await function(f"{order}.{part}")
        await sync_to_async(hazard)(f"after {name}")
    await sync_to_async(ship)(works)
    return works
