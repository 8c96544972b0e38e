"""Adaptive concurrency for queues whose limit has a minimum and a maximum (§3).

A process starts at the minimum. The limit doubles when a claim fills all of the queue's free slots, and
halves when a claim finds the queue empty.
"""

from __future__ import annotations

from collections.abc import Mapping

from django_belay.engine.options import QueueOptions


class AdaptiveLimits:
    """The current concurrency of each queue in this process. Only the claim loop may use it."""

    def __init__(self) -> None:
        self._current: dict[str, int] = {}

    def get_limits(self, queues: Mapping[str, QueueOptions]) -> dict[str, int]:
        """Return each queue's current concurrency, clamped to its latest minimum and maximum."""
        return {name: self._current_limit(name, queue) for name, queue in queues.items()}

    def record_round(
        self, name: str, queue: QueueOptions, *, capacity: int, requested: int, claimed: int, is_idle: bool
    ) -> None:
        """Adjust a queue's concurrency after a claim round.

        Args:
            capacity: The number of additional jobs that the queue's concurrency allowed.
            requested: The number of jobs requested, which is lower if the process had too few free slots.
            is_idle: Whether the queue had no claimable jobs, as opposed to jobs held back by a limit.
        """
        if queue.min_limit is None:
            return
        limit = self._current_limit(name, queue)
        if claimed and claimed >= requested >= capacity:
            self._current[name] = min(limit * 2, queue.limit)
        elif is_idle:
            self._current[name] = max(limit // 2, queue.min_limit)

    def _current_limit(self, name: str, queue: QueueOptions) -> int:
        if queue.min_limit is None or queue.min_limit >= queue.limit:
            return queue.limit
        return min(max(self._current.get(name, queue.min_limit), queue.min_limit), queue.limit)
