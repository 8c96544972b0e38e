"""Decide what a call does when its step's rate limit has no unit for it. This does no I/O."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum, auto

from django_belay.records.slices import to_ms
from django_belay.records.step_limits import CALL_TIME, Refusal, StepLimit
from django_belay.records.step_lines import LEAD, WaiterName


class Choice(Enum):
    #: Suspend the job, and join the limit's line.
    PARK = auto()
    #: Wait in place, but park if another job needs the slot.
    WAIT = auto()
    #: Wait in place, and keep the slot.
    STAY = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """A refused call.

    Attributes:
        amount: Its estimate, in the limit's unit.
        asked_at: When it first asked in this run.
        max_wait: Its step's ``wait_in_place``.
        must_stay: Whether parking would repeat work, which might use up the limit again in every run.
        is_woken: Whether its job was woken for this call.
        is_in_grant: Whether its job was woken for this call or a recent one.
        served: The units that its job has taken since it last parked.
        own: The name that its job would have in the line.
        front: The next parked job of each queue that isn't paused.
        lead: How early a job can be woken.
    """

    limit: StepLimit
    refusal: Refusal
    now: datetime
    asked_at: datetime
    max_wait: timedelta
    must_stay: bool
    is_woken: bool
    is_in_grant: bool
    served: int
    own: WaiterName
    front: Sequence[WaiterName]
    lead: timedelta = LEAD
    amount: int = 0


def choose(call: Situation) -> Choice:
    """Return whether to park or to wait. The first rule that applies decides."""
    wait = call.refusal.find_room(call.limit, 1, call.now, call.amount) - call.now
    if call.is_woken and wait <= call.lead:
        return Choice.STAY
    if call.must_stay:
        is_long_pause = call.refusal.paused_until > to_ms(call.now + call.max_wait)
        if call.refusal.is_held(call.limit):  # The calls that it waits for may need the job to park.
            is_long = call.now - call.asked_at > CALL_TIME
        else:
            is_long = call.limit.cap is not None and wait > call.max_wait
        return Choice.PARK if is_long or is_long_pause else Choice.STAY
    # With many callers, those that have used their grant must be the first to park.
    max_wait = 2 * call.max_wait if call.refusal.ahead and call.is_in_grant else call.max_wait
    if wait > max_wait or call.now - call.asked_at > 2 * call.max_wait:
        return Choice.PARK
    if not call.is_woken and any(_comes_first(waiter, call) for waiter in call.front):
        return Choice.PARK
    return Choice.WAIT


def _comes_first(waiter: WaiterName, call: Situation) -> bool:
    if not call.is_in_grant:
        return True
    if waiter.queue == call.own.queue:
        return waiter.priority < call.own.priority
    return call.served >= call.limit.allowed
