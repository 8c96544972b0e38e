"""Judge a run by the bank's ledger, and check that every fault hit some orders."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from django_belay.contract.job import JSON
from django_belay.contract.outcome import ACCIDENT, DIFFERENCE
from soak.deployments.bank import Bank
from soak.deployments.releases import RELEASES

MISMATCH = "mismatch"
#: The causes of accidents, by the description that the operator gets.
TYPOS = {
    "It raised NameError.": "bug in the job",
    "Step 'ship' raised NameError.": "bug in a step",
    "A child job failed with NameError.": "bug in a child job",
}
ACCIDENTS = {
    **TYPOS,
    "Step 'charge' raised BankError.": "outage",
    "Its worker stopped or lost the lease during its last attempt.": "crash on the last attempt",
}
CAUSES = (MISMATCH, *ACCIDENTS.values())


@dataclass
class Observations:
    """What the driver saw.

    Attributes:
        states: The last state of each order's job.
        frozen: The orders that were seen frozen, by cause.
        verdicts: Whether ``belay_replay --unfinished`` accepted each release before it was deployed.
        needed_repairs: The repairs that were deployed while it rejected both the faulty release and a rollback.
    """

    states: list[str] = field(default_factory=list)
    frozen: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    verdicts: dict[int, bool] = field(default_factory=dict)
    needed_repairs: list[int] = field(default_factory=list)


def name_cause(entry: Mapping[str, JSON]) -> str:
    """Return the cause of a freeze from the job's last error. An unplanned accident keeps its description."""
    description = str(entry.get(DIFFERENCE))
    return ACCIDENTS.get(description, description) if entry.get(ACCIDENT) else MISMATCH


def run_checks(bank: Bank, seen: Observations) -> dict[str, tuple[bool, str]]:
    total, states = len(seen.states), Counter(seen.states)
    charges, refunds = Counter(bank.list_orders("charge")), bank.list_orders("refund")
    once = sum(count == 1 for count in charges.values())
    rejected = [release for release, is_accepted in seen.verdicts.items() if not is_accepted]
    unguarded = [number for number, release in enumerate(RELEASES) if release.lacks_guard]
    frozen = dict.fromkeys(CAUSES, 0) | {cause: len(orders) for cause, orders in seen.frozen.items()}
    moved = bank.count_moved_charges()
    return {
        "charges": (
            once == total,
            f"{once} of {total} orders were charged once, in {len(bank.log)} requests",
        ),
        "refunds": (not refunds, f"{len(refunds)} refunds"),
        "jobs": (states["succeeded"] == total, f"{dict(states)}, with no worker of an earlier release"),
        # A typo is found only if some job has already got past it.
        "release-check": (
            [number for number in rejected if not RELEASES[number].has_typos] == unguarded,
            f"rejected releases {rejected}",
        ),
        "repairs": (
            seen.needed_repairs == [number + 1 for number in unguarded],
            f"releases {seen.needed_repairs} matched jobs that a rollback would not have",
        ),
        "freezes": (
            all(frozen[cause] for cause in CAUSES),
            ", ".join(f"{cause}: {count}" for cause, count in frozen.items()),
        ),
        "keys": (
            bool(moved and bank.replayed_declines),
            f"{moved} charges moved, and {bank.replayed_declines} declines were replayed",
        ),
    }
