"""Take the units of a call's limits, and settle them when its attempt ends. See ``records.step_limits``.

A running unit is *lent* to the nested calls of its step, one at a time. With ``{"running": 1}``, an agent's step holds
the only unit, its first tool call borrows it, and a second one that runs beside the first waits for it.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from django_belay.contract.admission import Rate
from django_belay.contract.money import Cost
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.durable.calls.limit_usage import Holder, Throttles
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.limits.lines import search_line
from django_belay.engine.limits.recount import Recount, is_late_start
from django_belay.exceptions import Contended, LeaseLost, Unavailable
from django_belay.records.quotas import LimitKey
from django_belay.records.shared_budget import is_undoing
from django_belay.records.slices import hash_key
from django_belay.records.step_limits import PLAIN_CALL, LimitedCall, Refusal, StepLimit
from django_belay.records.step_lines import LEAD


class Demand(NamedTuple):
    """The limits of a call in the order of its step's ``rate``, each with its key, and the call's estimate."""

    keys: Mapping[StepLimit, LimitKey]
    get_estimate: Callable[[], Cost]
    has_cost_function: bool


class Units:
    """The units of one attempt.

    Attributes:
        limits: The limits that must have room, starting with the caps. None of those applies to an undo.
        enclosing: The steps around the call that have holds, innermost first.
        counted_at: The time from which the units count, once they are taken.
    """

    def __init__(
        self, job_run: DurableRun, throttles: Throttles, demand: Demand, call: str, parents: Sequence[str]
    ) -> None:
        self._job_run, self._services = job_run, job_run.services
        self._throttles, self._name = throttles, call
        job = job_run.run.job
        is_undo = job_run.calls.cleanup.is_requested or is_undoing(job)
        self.limits = [limit for limit in demand.keys if limit.cap and not is_undo]
        self.limits += [limit for limit in demand.keys if not limit.cap]
        self.enclosing = list(filter(None, map(throttles.holders.get, reversed(parents))))
        self.counted_at: datetime | None = None
        self.call = PLAIN_CALL
        if any(limit.has_holds or limit.has_amounts for limit in self.limits):
            estimate = demand.get_estimate()
            self.call = LimitedCall(
                job_id=job.id,
                run=job.leased_by or "",
                hold=f"{job.id}:{hash_key(f'{job.leased_by}:{call}')}",
                usd_micros=estimate.usd_micros,
                tokens=estimate.tokens,
                has_cost_function=demand.has_cost_function,
                enclosing=tuple(holder.hold for holder in self.enclosing),
            )
        self._actual_tokens = self.call.tokens
        self._recount: Recount | None = None
        # The limits as they were asked, and the steps that have lent a unit, by the limit's identity.
        self._asked: list[StepLimit] = []
        self._lenders: dict[str, Holder] = {}

    @property
    def is_late(self) -> bool:
        """Whether the units were taken too long ago to count for a start now."""
        assert self.counted_at is not None
        return is_late_start(self.counted_at, self._list_rates(), self._services.clock.now())

    @property
    def must_settle(self) -> bool:
        return self.counted_at is not None and self.call is not PLAIN_CALL

    def take(
        self, ticket: int, *, lifetime_s: int, replaces: int, has_turn: bool, now: datetime
    ) -> Refusal | None:
        """Take the units of all limits or of none. This blocks."""
        self._asked, refusal = list(map(self._borrow, self.limits)), None
        if self._asked:
            call = self.call if has_turn else replace(self.call, has_turn=False)
            take = partial(self._services.storage.take_step_unit, lifetime_s=lifetime_s, replaces=replaces)
            try:
                refusal = take(self._asked, ticket, call=call, now=now)
            except BaseException:
                self._return_loans()
                raise
        if refusal:
            self._return_loans()
            return refusal
        self.counted_at, self._recount = now, None
        if held := {limit.identity for limit in self.limits if limit.has_holds}:
            self._throttles.holders[self._name] = Holder(self.call.hold, held)
        return None

    def skip_wait(self, limit: StepLimit, refusal: Refusal) -> None:
        """For ``drain()``, stop asking for what only a short time would give."""
        running = tuple(quota for quota in limit.quotas if quota.unit == "running")
        kept = [replace(limit, quotas=running)] if running and not refusal.paused_until else []
        self.limits = [one for one in self.limits if one.name != limit.name] + kept

    def _borrow(self, limit: StepLimit) -> StepLimit:
        """Return a limit without its quota of running calls, if the step around the call lends its unit."""
        lender = next((holder for holder in self.enclosing if limit.identity in holder.limits), None)
        if not (limit.max_running and lender and lender.lend(limit.identity, self._name)):
            return limit
        self._lenders[limit.identity] = lender
        return replace(limit, quotas=tuple(limit.windows))

    def _return_loans(self) -> None:
        while self._lenders:
            identity, lender = self._lenders.popitem()
            del lender.borrowers[identity]

    def move(self) -> None:
        """Count the units of a late start from now, or give them back if another call may have used them. This blocks."""
        assert self.counted_at is not None
        clock, debit = self._services.clock, self._services.storage.debit_counters
        recount = self._recount = Recount(self._list_rates(), clock.now(), self._recount)
        recount.move(1, self.counted_at, partial(self._list_slices, "calls"))
        recount.move(self.call.tokens, self.counted_at, partial(self._list_slices, "tokens"))
        if debits := recount.list_debits():
            self._job_run.write(debit, debits)
        self.counted_at = recount.counted_at
        if clock.now() >= recount.expires_at:
            calls = [(*row, -1) for row in self._list_slices("calls", recount.counted_at)]
            self._settle(-self.call.tokens, calls)

    def _list_rates(self) -> list[Rate]:
        return [limit.get_rate(quota) for limit in self._asked for quota in limit.windows]

    def _list_slices(self, unit: str, at: datetime) -> list[tuple[str, int]]:
        return [row for limit in self._asked for row in limit.list_slices(unit, at)]

    def note_cost(self, cost: CostOption, value: Any) -> Any:
        """Return the cost of a result, which replaces the estimated tokens unless it gives only dollars."""
        price = cost(value) if callable(cost) else cost
        if isinstance(price, Cost) and (price.tokens or not price.usd_micros):
            self._actual_tokens = price.tokens
        return price

    def end(self) -> None:
        """Correct the tokens and end the holds, which otherwise last as long as the job's lease. This blocks."""
        run = self._job_run.run
        with suppress(LeaseLost, Unavailable), run.uninterrupted():  # Keep the step's own outcome.
            try:
                if run.is_active and self._services.hooks.can_write():
                    self._settle(self._actual_tokens - self.call.tokens, [])
            finally:
                self._forget()

    def _forget(self) -> None:
        self.counted_at = None
        self._throttles.holders.pop(self._name, None)
        self._return_loans()

    def _settle(self, tokens: int, debits: list[tuple[str, int, int]]) -> None:
        assert self.counted_at is not None
        services, write = self._services, self._job_run.write
        # An excess counts from now, because the estimate's slices may have expired.
        at = self.counted_at if tokens < 0 else max(self.counted_at, services.clock.now())
        debits += [(*row, tokens) for row in self._list_slices("tokens", at) if tokens]
        self._forget()
        if not (debits or any(limit.has_holds for limit in self._asked)):
            return
        lines = write(services.storage.settle_step_units, self._asked, self.call.hold, debits)
        # drain() searches every line between runs.
        for limit in (one for one in self.limits if one.identity in lines and not services.skips_backoffs):
            if limit.max_running and limit in self._asked:
                # Otherwise this job's next call would take the unit, however many are parked.
                with suppress(Contended), services.gate:
                    search_line(services, limit, services.queues.paused_everywhere, LEAD)
            elif tokens < 0 and limit.windows and limit.has_amounts:
                write(services.storage.make_step_line_due, limit)
