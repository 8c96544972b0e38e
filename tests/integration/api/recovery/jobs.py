"""An order that reserves, charges and ships. Each part of its plan is one of the manual's ways to declare a compensation.

Two kinds of program are left out, because they are reported instead of compensated correctly: a block that both
inserts a seat and makes a charge, and a block that declares a refund without recording its charge as a step.
"""

from contextlib import suppress
from threading import current_thread as worker

from django.db import transaction

from django_belay import current_context, current_step, job, step
from tests.integration.api.recovery.ledger import Origin
from tests.integration.api.recovery.workers import Declined


class SoldOut(Exception):
    pass


def hazard(where):
    worker().hazard(where)


def insert_seat(order, part):
    hazard("before an insert")
    return worker().ledger.reserve(Origin(current_context().id, part), order)


def request_charge(part, reference=None):
    hazard("before a charge")
    reference = reference or worker().ledger.name_charge(current_step().idempotency_key)
    worker().ledger.charge(Origin(current_context().id, part), reference)
    worker().unprotected_job = current_context().id
    return reference


@step
def undo(order: str, work: str) -> None:
    worker().ledger.take_turn(current_context().id)
    hazard(f"before it undoes {work}")
    worker().ledger.undo(current_context().id, order, work, current_step().idempotency_key)
    hazard(f"after it undid {work}")


@step
def reserve(order: str, part: int) -> str:
    return insert_seat(order, part)


@step(atomic=True)
def reserve_atomically(order: str, part: int) -> str:
    seat = insert_seat(order, part)
    hazard("after an insert")
    worker().unprotected_job = current_context().id
    return seat


@step
def charge(part: int) -> str:
    return request_charge(part)


@step
def create_reference() -> str:
    return worker().ledger.name_charge(current_step().idempotency_key)


@step(max_attempts=2, backoff=[1], retry_on=ConnectionError)
def charge_by_reference(part: int, reference: str) -> None:
    request_charge(part, reference)
    hazard("after a charge")


@step
def confirm(work: str) -> None:
    hazard("before a confirmation")
    worker().ledger.confirm(current_context().id, work)


@step
def print_label() -> None:
    hazard("in print_label")


@step
def ship(works: list[str]) -> None:
    hazard("before shipping")
    worker().ledger.ship(current_context().id, works)


# The ways to reserve.


def seat_then_declare(order, part):
    current_context().on_abort(undo, order, seat := reserve_atomically(order, part))
    return seat


def seat_in_block(order, part):
    with transaction.atomic():
        current_context().on_abort(undo, order, seat := reserve(order, part))
        hazard("in a block")
    return seat


def seat_in_savepoint(order, part):
    with transaction.atomic():
        seat = seat_in_block(order, part)
        hazard("in the outer block")
    return seat


def seat_after_rollback(order, part):
    with transaction.atomic():
        with suppress(SoldOut), transaction.atomic():
            current_context().on_abort(undo, order, reserve(order, part))
            raise SoldOut
        return seat_in_block(order, part)


def insert_and_declare(order: str, part: int) -> str:
    current_context().on_abort(undo, order, seat := insert_seat(order, part))
    hazard("after a declaration")
    return seat


@step(atomic=True, max_attempts=2, backoff=[1], retry_on=ConnectionError)
def seat_in_atomic_step(order: str, part: int) -> str:
    return insert_and_declare(order, part)


@step
def seat_in_block_in_step(order: str, part: int) -> str:
    with transaction.atomic():
        return insert_and_declare(order, part)


def seat_in_step_in_block(order, part):
    with transaction.atomic():
        seat = step(insert_and_declare)(order, part)
        hazard("in a block")
    return seat


def two_seats_in_block(order, part):
    with transaction.atomic():
        current_context().on_abort(undo, order, seat := reserve(order, part))
        return [seat, seat_in_step_in_block(order, part)]


def seat_and_withdraw_in_block(order, part):
    with transaction.atomic():
        compensation = current_context().on_abort(undo, order, seat := reserve(order, part))
        confirm(seat)
        compensation.withdraw()
        hazard("in a block")
    worker().ledger.withdraw(current_context().id, seat)
    return seat


# The ways to charge.


def charge_then_declare(order, part):
    current_context().on_abort(undo, order, payment := charge(part))
    return payment


def declare_then_charge(order, part):
    current_context().on_abort(undo, order, payment := create_reference())
    charge_by_reference(part, payment)
    return payment


@step(max_attempts=2, backoff=[1], retry_on=ConnectionError)
def charge_in_step(order: str, part: int) -> str:
    current_context().on_abort(undo, order, payment := request_charge(part))
    hazard("after a declaration")
    return payment


@step
def charge_in_nested_step(order: str, part: int) -> str:
    payment = charge_then_declare(order, part)
    print_label()
    return payment


def charge_in_block(order, part):
    with transaction.atomic():
        payment = charge_then_declare(order, part)
        hazard("in a block")
    return payment


@step(atomic=True)
def charge_in_atomic_step(order: str, part: int) -> str:
    payment = charge_then_declare(order, part)
    hazard("after a declaration")
    return payment


def charge_and_withdraw(order, part):
    compensation = current_context().on_abort(undo, order, payment := charge(part))
    confirm(payment)
    compensation.withdraw()
    worker().ledger.withdraw(current_context().id, payment)
    return payment


def charge_and_withdraw_in_block(order, part):
    compensation = current_context().on_abort(undo, order, payment := charge(part))
    with transaction.atomic():
        confirm(payment)
        compensation.withdraw()
        hazard("in a block")
    worker().ledger.withdraw(current_context().id, payment)
    return payment


# The parts that leave nothing to undo.


def label(order, part):
    print_label()


def wait(order, part):
    current_context().wait_signal("packed")


def child(order, part):
    current_context().call(fulfil, f"{order}.{part}", ["seat_in_block", "charge_in_step"], "warehouse")


SEATS = [
    seat_then_declare,
    seat_in_block,
    seat_in_savepoint,
    seat_after_rollback,
    seat_in_atomic_step,
    seat_in_block_in_step,
    seat_in_step_in_block,
    two_seats_in_block,
    seat_and_withdraw_in_block,
]
CHARGES = [
    charge_then_declare,
    declare_then_charge,
    charge_in_step,
    charge_in_nested_step,
    charge_in_block,
    charge_in_atomic_step,
    charge_and_withdraw,
    charge_and_withdraw_in_block,
]
OTHERS = [label, wait, child]
PARTS = {part.__name__: part for part in (*SEATS, *CHARGES, *OTHERS)}


@job(kind="recovery.fulfil", serial=lambda key: key, max_attempts=2, backoff=[1], give_up_on=Declined)
def fulfil(ctx, order: str, plan: list[str], key: str | None) -> list[str]:
    worker().ledger.take_turn(ctx.id)
    works = []
    for part, name in enumerate(plan):
        if work := PARTS[name](order, part):
            works += work if isinstance(work, list) else [work]
        hazard(f"after {name}")
    ship(works)
    hazard("after shipping")
    return works
