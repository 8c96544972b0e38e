"""Column changes for jobs that are not running: wake, release and doom."""

from dataclasses import replace
from datetime import datetime
from typing import Final

from django_belay.contract.doom import DOOMED
from django_belay.contract.outcome import Changes
from django_belay.contract.state import State


def wake(now: datetime) -> Changes:
    """Return the changes that make a waiting job ready when its signal arrives (§8.1)."""
    return Changes(state="ready", ready_at=now, keep_await=False)


#: The starting point for a held job that has no earlier changes in the transaction.
HELD: Final = Changes(state="held", keep_ready_at=True)


def release(held: Changes = HELD) -> Changes:
    """Return the changes that make a held workflow job ready, keeping its scheduled time (§8.3).

    ``held`` contains any changes already made to the job in the same transaction.
    """
    return replace(held, state="ready")


def doom(held: Changes = HELD, *, now: datetime) -> Changes:
    """Return the changes that cancel a held job because a dependency did not succeed (§8.3)."""
    return replace(held, state="cancelled", error={"reason": DOOMED}, finished_at=now)


def retried_state(*, has_deps: bool) -> State:
    """Return the state of a retried workflow job, which must wait for its dependencies again (§8.6)."""
    return "held" if has_deps else "ready"
