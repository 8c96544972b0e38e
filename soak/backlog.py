"""Pause the faults while the workers are behind, and check that they catch up."""

from __future__ import annotations

from collections.abc import Callable

from soak.driver.checks import CheckResult
from soak.plan import Events

#: The workers are behind if more jobs than this are unfinished.
MAX_UNFINISHED = 150
#: How long they may take to catch up.
RECOVERY_S = 120.0
POLL_INTERVAL_S = 1.0


class Backlog:
    """The periods in which the workers were behind.

    A backlog has more running jobs for each kill to interrupt, and a job that has lost two leases needs a
    process of its own. Without a pause, a small machine therefore falls further behind with every kill.
    """

    def __init__(self, count_unfinished: Callable[[], int]) -> None:
        self._count_unfinished = count_unfinished
        self._polled_at: float | None = None
        self._is_behind = False
        self._durations: list[float] = []

    def poll(self, events: Events) -> None:
        """Postpone the events by the time since the last poll, if the workers are behind."""
        now = events.now()
        if self._polled_at is None:
            self._polled_at = now
        if (elapsed_s := now - self._polled_at) < POLL_INTERVAL_S:
            return
        self._polled_at = now
        was_behind, self._is_behind = self._is_behind, self._count_unfinished() > MAX_UNFINISHED
        if self._is_behind:
            if not was_behind:
                self._durations.append(0.0)
            self._durations[-1] += elapsed_s
            events.postpone(elapsed_s)

    def check(self) -> CheckResult:
        violations = [
            f"more than {MAX_UNFINISHED} jobs were unfinished for {seconds:.0f} s"
            for seconds in self._durations
            if seconds > RECOVERY_S
        ]
        return CheckResult("recovery", max(len(self._durations), 1), violations)

    def describe(self) -> str:
        return (
            f"Backlogs that paused the faults: {len(self._durations)}, in total: {sum(self._durations):.0f} s, "
            f"longest: {max(self._durations, default=0):.0f} s."
        )
