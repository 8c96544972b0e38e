"""Remember whose turn it is in a fair queue.

The hashes of a queue's keys form a ring, and each priority has a cursor on it. A claim compares the first jobs of
the keys after the cursor with the queue's oldest jobs. Within a priority, it prefers the key with the fewest
running jobs, and then the next one on the ring.

For example, the ring is A, B, C, D, the cursor is at B, and C has a running job. A claim for two jobs takes one
each from D and A, and leaves the cursor at A.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

from django_belay.storage.postgres.rows import EARLIEST
from django_belay.storage.postgres.session import Params, Reply, Session, Transaction
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.worker")

#: A claim compares this many more keys than it wants jobs, because some of them have running jobs.
SPARE_KEYS = 16
#: Keys without due jobs are on the ring too. A claim may pass one for each TIME_PER_SKIP since the previous claim,
#: so that the cursor goes round quickly without slowing down frequent claims.
TIME_PER_SKIP: Final = timedelta(microseconds=500)
MAX_SKIPS = 1_000
#: The number of priorities whose cursors are kept.
MAX_CURSORS = 100

_LAST_HASH: Final = 2**63 - 1
_LAST_PRIORITY: Final = 2**31 - 1


@dataclass(slots=True)
class Turns:
    """One fair queue's cursors in one process."""

    _cursors: dict[int, int] = field(default_factory=dict)
    # The priority of the first job that the last claim left. The search for keys starts at its cursor.
    _priority: int = _LAST_PRIORITY
    # If keys with due jobs are too far apart to find in one search, the hashes of those that have been found.
    _known: Sequence[int] = ()
    _searched_at: datetime = EARLIEST
    _has_index: bool = False
    _has_warned: bool = False

    def check_index(self, session: Session, params: Params) -> None:
        """Look for the index of the keys, unless the last claim used it."""
        if not self._has_index:
            [(self._has_index,)] = session.run("has_key_index", params)
        if not self._has_index and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "The fair queue %r has no index of its keys, so each claim reads all its due jobs. "
                "Run 'manage.py belay_migrate' with this partition in the settings.",
                params["queue"],
                extra={"belay_queue": params["queue"]},
            )

    def search(self, transaction: Transaction, params: Params) -> Reply:
        """Send the statement that finds the next keys' jobs for the claim that follows it."""
        if not self._has_index:
            transaction.send("find_turns_unindexed", params)
            return list
        max_keys = params["take"] + SPARE_KEYS
        skips = min(abs(params["now"] - self._searched_at) // TIME_PER_SKIP, MAX_SKIPS)
        self._searched_at = params["now"]
        start = {"cursor": self._get_start(), "priority": self._priority, "known": list(self._known)}
        bounds = {"max_keys": max_keys, "max_steps": max_keys + 1 + skips}  # Starting a lap takes a step.
        return transaction.send("find_turns", {**params, **start, **bounds})

    def get_params(self) -> dict[str, Any]:
        """Return the parameters of ``_pick_turns.sql``."""
        cursors = self._cursors
        return {"priorities": list(cursors), "cursors": list(cursors.values())}

    def advance(self, search: Reply, turns: Sequence[Sequence[int]], claimed: Container[int]) -> None:
        """Move each cursor to the last key that got a job, but not over keys that the search did not reach.

        Args:
            turns: The ID, priority and key hash of each job that could have been claimed, in order.
        """
        self._has_index = bool(search())
        end, found_enough = search()[0][:2] if self._has_index else (None, True)
        start = self._get_start()
        moved = {priority: key for job_id, priority, key in turns if job_id in claimed}
        if end is not None and self._priority in moved:
            moved[self._priority] = min(moved[self._priority], end, key=lambda key: (key <= start, key))
        kept = [item for item in self._cursors.items() if item[0] not in moved]
        self._cursors = dict([*kept, *moved.items()][-MAX_CURSORS:])

        left = (priority for job_id, priority, _ in turns if job_id not in claimed)
        self._priority = next(left, max(moved, default=self._priority))
        keys = dict.fromkeys(key for _, priority, key in turns if priority == self._priority)
        self._known = () if found_enough else list(keys)[:SPARE_KEYS]

    def restart(self) -> None:
        """Forget the cursors of a queue without due jobs, so that earlier jobs do not affect the order."""
        self._cursors, self._priority, self._known = {}, _LAST_PRIORITY, ()

    def _get_start(self) -> int:
        return self._cursors.get(self._priority, _LAST_HASH)
