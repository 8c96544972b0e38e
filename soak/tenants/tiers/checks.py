"""Check a finished run against the provider's ledger."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from itertools import accumulate
from typing import NamedTuple

from soak.tenants.checks import MIN_USE, Period, describe_counts
from soak.tenants.records import Options, Request
from soak.tenants.tiers.provider import ESTIMATE, MAX_RUNNING, PRICE, WEIGHTS, get_tier, get_token_quota

#: The amount of a capped tenant before and after it is raised.
CAPS = (Decimal("0.10"), Decimal("0.20"))
MAX_SHARE_ERROR = 0.1
#: A job may make all its calls in one turn, which its queue may pay for only in the next phase.
MAX_CALLS = 4


class Spend(NamedTuple):
    usd_micros: int
    tokens: int


@dataclass(kw_only=True)
class Observations:
    """Everything that the checks read.

    Attributes:
        phases: The period in which each quota was the tightest.
        raised_at: When the caps were about to be raised.
        recorded: The costs in each tenant's step histories.
        usage: What its cap reports.
    """

    options: Options
    phases: dict[str, Period]
    raised_at: float
    requests: list[Request]
    states: Counter[str]
    recorded: dict[int, Spend]
    usage: dict[int, Spend]

    def list_requests(self, quota: str) -> list[Request]:
        start, end = self.phases[quota]
        return [request for request in self.requests if start <= request.at < end]

    def find_peak(self, count: Callable[[Request], int], seconds: Callable[[Request], float]) -> int:
        """Return the highest total of the requests that count at one time."""
        changes = [(one.at, count(one)) for one in self.requests]
        changes += [(one.at + seconds(one), -count(one)) for one in self.requests]
        return max(accumulate(change for _, change in sorted(changes)), default=0)


def list_capped_tenants(options: Options) -> list[int]:
    """Return two further tenants of the heaviest tier, who soon reach their caps."""
    tenants = range(options.tenants, options.tenants + 2 * len(WEIGHTS))
    return [tenant for tenant in tenants if WEIGHTS[get_tier(tenant)] == max(WEIGHTS.values())]


def run_checks(seen: Observations) -> dict[str, tuple[bool, str]]:
    """Return whether each check passed, and its measurements."""
    return {
        "calls": _check_calls(seen),
        "tokens": _check_tokens(seen),
        "running": _check_running(seen),
        "running-used": _check_running_used(seen),
        "weights": _check_weights([one for quota in seen.phases for one in seen.list_requests(quota)], 0),
        **{f"weights-{quota}": _check_weights(seen.list_requests(quota), MAX_CALLS) for quota in seen.phases},
        "caps": _check_caps(seen),
        "usage": _check_usage(seen),
        "jobs": (set(seen.states) == {"succeeded", "at a cap"}, describe_counts(seen.states)),
    }


def _check_calls(seen: Observations) -> tuple[bool, str]:
    options = seen.options
    peak = seen.find_peak(lambda _: 1, lambda _: options.period)
    return 0 < peak <= options.rate, f"at most {peak} of {options.rate} in {options.period} s"


def _check_tokens(seen: Observations) -> tuple[bool, str]:
    allowed, period = get_token_quota(seen.options), seen.options.period
    peak = seen.find_peak(lambda one: one.tokens, lambda _: period)
    estimated = seen.find_peak(lambda one: min(one.tokens, ESTIMATE), lambda _: period)
    text = f"at most {peak} of {allowed} in {period} s, or {estimated} without what exceeded the estimates"
    return 0 < estimated <= allowed, text


def _check_running(seen: Observations) -> tuple[bool, str]:
    peak = seen.find_peak(lambda _: 1, lambda one: one.seconds)
    return 0 < peak <= MAX_RUNNING, f"at most {peak} of {MAX_RUNNING} at once"


def _check_running_used(seen: Observations) -> tuple[bool, str]:
    start, end = seen.phases["running"]
    busy_s = sum(max(min(one.at + one.seconds, end) - max(one.at, start), 0) for one in seen.requests)
    use = busy_s / (MAX_RUNNING * (end - start))
    return use >= MIN_USE, f"{use:.1%} for {end - start:.0f} s, including a kill"


def _check_weights(requests: list[Request], slack: int) -> tuple[bool, str]:
    calls = Counter(get_tier(request.tenant) for request in requests)
    shares = {
        tier: max(len(requests), 1) * weight / sum(WEIGHTS.values()) for tier, weight in WEIGHTS.items()
    }
    passed = all(
        abs(calls[tier] - share) <= MAX_SHARE_ERROR * share + slack for tier, share in shares.items()
    )
    error = max(abs(calls[tier] / share - 1) for tier, share in shares.items())
    return passed and bool(
        requests
    ), f"{':'.join(str(calls[tier]) for tier in WEIGHTS)} calls, off by {error:.1%}"


def _check_caps(seen: Observations) -> tuple[bool, str]:
    """A question that a kill has repeated counts once, as it does toward the cap."""
    passed, parts = True, []
    for cap, until in zip(CAPS, (seen.raised_at, math.inf), strict=True):
        spent = [
            PRICE * len({one.page for one in seen.requests if one.tenant == tenant and one.at < until})
            for tenant in list_capped_tenants(seen.options)
        ]
        passed &= all(cap <= amount < cap + PRICE for amount in spent)
        parts.append(f"{' and '.join(f'${amount}' for amount in spent)} of ${cap}")
    return passed, f"{', then '.join(parts)}, at ${PRICE} a call"


def _check_usage(seen: Observations) -> tuple[bool, str]:
    billed: dict[int, Spend] = {}
    for one in {request.page: request for request in seen.requests}.values():  # The last answer is recorded.
        usd_micros, tokens = billed.get(one.tenant, (0, 0))
        billed[one.tenant] = Spend(usd_micros + int(PRICE * 1_000_000), tokens + one.tokens)
    wrong = [tenant for tenant in billed if not billed[tenant] == seen.recorded[tenant] == seen.usage[tenant]]
    totals = (
        sum(one.usd_micros for one in spends.values()) / 1e6 for spends in (seen.usage, seen.recorded, billed)
    )
    text = "${:.2f} reported, ${:.2f} recorded and ${:.2f} billed without repeats".format(*totals)
    return bool(billed) and not wrong, f"{text}; wrong for tenants {wrong}" if wrong else text


def describe_metrics(seen: Observations) -> Iterator[str]:
    """Yield the measurements that have no target."""
    for quota, allowed in ("tokens", get_token_quota(seen.options)), ("calls", seen.options.rate):
        start, end = seen.phases[quota]
        used = sum(one.tokens if quota == "tokens" else 1 for one in seen.list_requests(quota))
        yield f"The quota of {quota} used: {used * seen.options.period / (allowed * (end - start)):.1%}"
    yield f"Calls repeated after kills: {len(seen.requests) - len({one.page for one in seen.requests})}"
