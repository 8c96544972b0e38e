"""Remember which keys of a fair queue come next.

The hashes of a queue's keys form a ring, and each priority has a cursor on it. A claim compares the first jobs of
the keys after the cursor with the queue's oldest jobs. Within a priority, it prefers the key with the fewest
running jobs, and then the next one on the ring.

For example, the ring is A, B, C, D, the cursor is at B, and C has a running job. A claim for two jobs takes one
each from D and A, and leaves the cursor at A.

The search for those keys must be planned each time, which takes as long as a claim. Claims in quick succession
therefore share one larger search, for as long as they take its jobs roughly in the order that it predicted.

Among many dead rows, the search starts at the floor that the previous claim found (see ``bookmark.py``). The claim's
own scan checks that floor, and the claim is repeated if the search has missed a job.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

from django_belay.storage.postgres.bookmark import Floor, floor_params
from django_belay.storage.postgres.rows import EARLIEST
from django_belay.storage.postgres.session import Params, Reply, Session, Transaction
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.worker")

#: The parameters of a claim that has no cursors and no search.
NO_TURNS: Final = {"priorities": [], "cursors": [], "found": "{}", "found_width": 0, **floor_params(None)}
#: A claim compares this many more keys than it wants jobs, because some of them have running jobs.
SPARE_KEYS = 16
#: Keys without due jobs are on the ring too. A claim may pass one for each TIME_PER_SKIP since the previous claim,
#: so that the cursor goes round quickly without slowing down frequent claims.
TIME_PER_SKIP: Final = timedelta(microseconds=500)
MAX_SKIPS = 1_000
#: The number of priorities whose cursors are kept.
MAX_CURSORS = 100
#: A shared search finds this many further jobs, and is used for at most this long. A new key waits for the next.
JOBS_AHEAD = 120
SEARCH_LIFETIME: Final = timedelta(milliseconds=100)

_LAST_HASH: Final = 2**63 - 1
_LAST_PRIORITY: Final = 2**31 - 1


@dataclass(slots=True)
class _Search:
    """The cursor and row of ``find_turns.sql``, and the number of its jobs that claims have gone through."""

    start: int = _LAST_HASH
    end: int | None = None
    found_enough: bool = True
    ids: Sequence[int] = ()
    locations: str = "{}"
    used: int = 0


@dataclass(slots=True)
class Rotation:
    """One fair queue's cursors in one process.

    Attributes:
        floor: The first job of the last priority that a claim scanned. A wrong one costs only a round trip.
    """

    floor: Floor | None = None
    _cursors: dict[int, int] = field(default_factory=dict)
    # The priority of the first job that the last claim left. The search for keys starts at its cursor.
    _priority: int = _LAST_PRIORITY
    # If keys with due jobs are too far apart to find in one search, the hashes of those that have been found.
    _known: Sequence[int] = ()
    _search: _Search = field(default_factory=_Search)
    _searched_at: datetime = EARLIEST
    _searched_from: Floor | None = None
    _claimed_at: datetime = EARLIEST
    _is_predictable: bool = False  # Whether the last claim followed the search's order.
    _jobs_left: int = 0  # The jobs of the search that the next claim can expect to find.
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

    def prepare(
        self, transaction: Transaction, params: Params, *, may_share: bool, use_floor: bool
    ) -> tuple[Reply | None, dict[str, Any]]:
        """Send a search for the next keys if one is needed. Return its reply and the claim's further parameters."""
        now, take, cursors = params["now"], params["take"], self._cursors
        extra = NO_TURNS | {"priorities": list(cursors), "cursors": list(cursors.values())}
        if not self._has_index:
            transaction.send("find_turns_unindexed", params)
            return list, extra
        is_shared = may_share and self._is_predictable and abs(now - self._claimed_at) < SEARCH_LIFETIME / 2
        age, self._claimed_at = abs(now - self._searched_at), now
        if is_shared and age < SEARCH_LIFETIME and self._jobs_left > take:
            found = {"found": self._search.locations, "found_width": take + SPARE_KEYS, "width": take}
            return None, extra | found | floor_params(self._searched_from)
        self._searched_at, self._jobs_left = now, 0
        self._searched_from = (self.floor or Floor.below(0, now, 0, now=now)) if use_floor else None
        extra |= floor_params(self._searched_from)
        max_keys = take + (JOBS_AHEAD if is_shared else SPARE_KEYS)
        search = {
            "cursor": self._get_start(),
            "priority": self._priority,
            "known": list(self._known),
            "size": max_keys if is_shared else 2 * take,
            "max_keys": max_keys,
            "max_steps": max_keys + 1 + min(age // TIME_PER_SKIP, MAX_SKIPS),  # Starting a lap takes a step.
        }
        return transaction.send("find_turns", {**params, **extra, **search}), extra

    def advance(
        self,
        reply: Reply | None,
        turns: Sequence[Sequence[int]],
        candidates: Collection[int],
        claimed: set[int],
    ) -> None:
        """Record the result of a claim.

        Args:
            reply: The reply from ``prepare()``.
            turns: The ID, priority and key hash of each job that could have been claimed, in order.
            candidates: The IDs of all jobs that the claim compared.
        """
        if reply is not None:
            self._has_index = bool(reply())
            self._search = _Search(self._get_start(), *reply()[0]) if self._has_index else _Search()
        self._move_cursors(turns, claimed)

        search = self._search
        places = [place for place, job_id in enumerate(search.ids, 1) if job_id in claimed]
        used = max(places, default=0)
        overtaken = set(search.ids[:used]).intersection(candidates) - claimed
        self._is_predictable = 0 < len(places) == len(claimed) and len(overtaken) <= SPARE_KEYS // 2
        taken_by_others = max(used - search.used - len(claimed), 0)
        self._jobs_left, search.used = len(search.ids) - used - taken_by_others, used

    def _move_cursors(self, turns: Sequence[Sequence[int]], claimed: set[int]) -> None:
        """Move each cursor to the last key that got a job, but not over keys that the search did not reach."""
        start, end, found_enough = self._search.start, self._search.end, self._search.found_enough
        moved = {priority: key for job_id, priority, key in turns if job_id in claimed}
        if end is not None and self._priority in moved:
            moved[self._priority] = min(moved[self._priority], end, key=lambda key: (key <= start, key))
        kept = [item for item in self._cursors.items() if item[0] not in moved]
        self._cursors = dict([*kept, *moved.items()][-MAX_CURSORS:])

        left = (priority for job_id, priority, _ in turns if job_id not in claimed)
        self._priority = next(left, max(moved, default=self._priority))
        keys = dict.fromkeys(key for _, priority, key in turns if priority == self._priority)
        self._known = () if found_enough else list(keys)[:SPARE_KEYS]

    def discard_search(self) -> None:
        """Make the next claim search again."""
        self._jobs_left = 0

    def restart(self) -> None:
        """Forget the cursors of a queue without due jobs, so that earlier jobs do not affect the order."""
        self._cursors, self._priority, self._known = {}, _LAST_PRIORITY, ()
        self._is_predictable = False

    def _get_start(self) -> int:
        return self._cursors.get(self._priority, _LAST_HASH)
