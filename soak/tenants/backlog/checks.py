"""Check a finished run against the API's log."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

from soak.tenants.checks import MIN_USE, Period, describe_counts, describe_delays
from soak.tenants.records import RAISE_FACTOR, Options, Request

#: Calls that had their units when a pause began, or their jobs were cancelled, may arrive this much later.
IN_FLIGHT_S = 2.0

Role = Literal["busy", "cancelled", "urgent", "new"]


@dataclass(kw_only=True)
class Call:
    """A job that makes one request, with ``number`` as the page.

    Attributes:
        was_killed: Whether the job lost a lease. It then waited for that, and not for the limit.
    """

    number: int
    role: Role
    tenant: int
    enqueued_at: float
    state: str = "ready"
    runs: int = 0
    was_killed: bool = False


Wait = tuple[float, Call]


@dataclass(kw_only=True)
class Observations:
    """Everything that the checks read.

    Attributes:
        busy: The period in which the backlog was kept full.
        deployment: From when the API raised its limit until the first worker had the new setting.
    """

    options: Options
    busy: Period
    cancelled_at: float
    killed_at: float
    deployment: Period
    requests: list[Request]
    calls: list[Call]

    @property
    def pause(self) -> Period:
        """From the first 429 until the time that its header named."""
        start = next((request.at for request in self.requests if request.status == 429), self.busy[1])
        return start, start + self.options.outage

    @property
    def healthy(self) -> dict[str, Period]:
        """The periods outside the pause."""
        before = pairwise([self.busy[0], self.cancelled_at, self.pause[0]])
        after = pairwise([self.pause[1], self.killed_at, self.deployment[1], self.busy[1]])
        names = (
            "at first",
            "after the cancellation",
            "after the pause",
            "after the kill",
            "at the raised limit",
        )
        return dict(zip(names, (*before, *after), strict=True))

    def get_use(self, *periods: Period) -> float:
        """Return the share of the workers' allowance that the API served.

        A request uses its unit for a period, so only that part of it counts. Requests come in bursts, and counting
        whole ones would credit a span of two and a half periods with three bursts.
        """
        options = self.options
        times = [request.at for request in self.requests if request.status == 200]
        used_s = sum(
            max(min(at + options.period, end) - max(at, start), 0) for at in times for start, end in periods
        )
        seconds = sum(
            (end - start) * (RAISE_FACTOR if start >= self.deployment[1] else 1) for start, end in periods
        )
        return used_s / (options.rate * seconds) if seconds > 0 else 0

    def count_busy_calls_ahead(self, call: Call) -> int:
        """Return how many calls of the busy tenants were served while a call waited for its unit."""
        end = next((request.at for request in self.requests if request.page == call.number), math.inf)
        return sum(
            call.enqueued_at + IN_FLIGHT_S < request.at < end - IN_FLIGHT_S
            for request in self.requests
            if request.status == 200 and self.calls[request.page].role == "busy"
        )

    def list_waits(self, role: Role) -> list[Wait]:
        """Return each job's time until its first request, apart from the pause."""
        first = {request.page: request.at for request in reversed(self.requests)}
        start, end = self.pause
        waits = []
        for call in self.calls:
            if call.role == role and not call.was_killed:
                at = first.get(call.number, math.inf)
                paused_s = max(min(at, end) - max(call.enqueued_at, start), 0)
                waits.append((at - call.enqueued_at - paused_s, call))
        return waits


def run_checks(seen: Observations) -> dict[str, tuple[bool, str]]:
    """Return whether each check passed, and its measurements."""
    return {
        "limit": _check_limit(seen),
        "allowance": _check_allowance(seen),
        "pause": _check_pause(seen),
        "urgent-jobs": _check_urgent_jobs(seen),
        "new-tenants": _check_new_tenants(seen),
        "jobs": _check_jobs(seen),
    }


def _check_limit(seen: Observations) -> tuple[bool, str]:
    options, times = seen.options, [request.at for request in seen.requests]
    peaks = {options.rate: 0, RAISE_FACTOR * options.rate: 0}
    for number, at in enumerate(times, 1):
        rate = options.rate * (RAISE_FACTOR if at >= seen.deployment[0] else 1)
        peaks[rate] = max(peaks[rate], number - bisect_right(times, at - options.period))
    text = ", then ".join(f"{peak} of {rate}" for rate, peak in peaks.items())
    return all(peak <= rate for rate, peak in peaks.items()), f"at most {text} requests in {options.period} s"


def _check_allowance(seen: Observations) -> tuple[bool, str]:
    use = seen.get_use(*seen.healthy.values())
    parts = ", ".join(f"{seen.get_use(period):.0%} {name}" for name, period in seen.healthy.items())
    return use >= MIN_USE, f"{use:.1%} used: {parts}"


def _check_pause(seen: Observations) -> tuple[bool, str]:
    start, end = seen.pause
    refused = sum(request.status == 429 for request in seen.requests)
    late = sum(start + IN_FLIGHT_S < request.at < end for request in seen.requests)
    return refused > 0 and not late, f"{refused} requests were refused, and {late} ignored the pause"


def _check_urgent_jobs(seen: Observations) -> tuple[bool, str]:
    waits, limit_s = seen.list_waits("urgent"), 2 * seen.options.period
    return _report_waits(seen, waits, [one for one in waits if one[0] > limit_s], f"{limit_s:.0f} s allowed")


def _check_new_tenants(seen: Observations) -> tuple[bool, str]:
    """A new tenant waits for one round, and for the calls that a pause sent back, which go first.

    A round has no fixed duration, because urgent jobs use some of the units.
    """
    waits, limit = seen.list_waits("new"), seen.options.tenants + seen.options.rate
    ahead = [seen.count_busy_calls_ahead(call) for _, call in waits]
    late = [one for one, count in zip(waits, ahead, strict=True) if count > limit]
    return _report_waits(seen, waits, late, f"at most {max(ahead, default=0)} of {limit} calls went first")


def _report_waits(seen: Observations, waits: list[Wait], late: list[Wait], rule: str) -> tuple[bool, str]:
    examples = "".join(
        f"; call {call.number}, enqueued at {call.enqueued_at - seen.busy[0]:.0f} s, waited {wait:.1f} s"
        for wait, call in late[:5]
    )
    return bool(waits) and not late, f"{describe_delays([wait for wait, _ in waits])}; {rule}{examples}"


def _check_jobs(seen: Observations) -> tuple[bool, str]:
    served = {request.page: request.at for request in seen.requests if request.status == 200}
    wrong = []
    for call in seen.calls:
        if call.role == "cancelled":
            # The jobs are cancelled one by one, which takes far less than a period.
            is_in_time = served.get(call.number, 0) < seen.cancelled_at + seen.options.period + IN_FLIGHT_S
            is_right = is_in_time and call.state in ("cancelled", "succeeded")
        else:
            is_right = call.state == "succeeded" and call.number in served
        if not is_right:
            wrong.append(call.number)
    states = Counter(call.state for call in seen.calls)
    text = describe_counts(states) + (f"; wrong for calls {wrong[:20]}" if wrong else "")
    return states["cancelled"] > 0 and not wrong, text


def describe_metrics(seen: Observations) -> Iterator[str]:
    """Yield the measurements that have no target."""
    runs = [call.runs for call in seen.calls if call.state == "succeeded"]
    yield f"Runs per job: {sum(runs) / max(len(runs), 1):.2f} on average, and at most {max(runs, default=0)}"
    yield f"Busy tenants' time to their request: {describe_delays([wait for wait, _ in seen.list_waits('busy')])}"
    yield f"Jobs that lost a lease in the kill: {sum(call.was_killed for call in seen.calls)}"
