"""The stored form of the line of parked jobs that wait for a step's rate limit. A limit per key has one for each key.

| Signal | Contents |
|---|---|
| A *waiter* for each job | Its ``WaiterName``, and the payload of ``build_waiter()`` |
| The line's state | A ``LineState`` |
| The line's *due entry*, on PostgreSQL | A name that starts with the state's ``due`` |
| ``IN_LINE``, in each job's scope | ``until``, the ``ready_at`` that a line last gave it, and any ``WakeUp`` |

``storage.base.waking`` uses the first two to choose the next jobs. A reader of the recent due entries finds the lines that
have become due without passing the earlier states that an old snapshot keeps.

A waiter is never updated when its job changes. It counts only while the job still has the ``ready_at`` with which it
parked. Any other waiter is deleted when it reaches the front, so cancelling a backlog needs no further work.
Moving a job that has the time in ``IN_LINE`` makes it due, so that it joins again in its new place.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from django_belay.contract.job import JSON, Job
from django_belay.records.reserved import SHARE, WAITER_SCOPE
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_limits import StepLimit, count_needed_tokens, make_ticket

# Where each part of a waiter's name ends. Other modules use these only in queries.
KEY_END, QUEUE_END, PRIORITY_END, LEVEL_END, GROUP_END, SINCE_END, NAME_END = 18, 30, 40, 41, 53, 67, 86
#: A worker wakes a job this long before its unit is free, which leaves time to claim and replay it.
LEAD: Final = timedelta(milliseconds=500)
#: The shortest time between searches of a line. It is less than ``LEAD``, so that no unit waits for its job.
SEARCH_INTERVAL: Final = timedelta(milliseconds=250)
#: A job that is moved ahead of woken ones gets an earlier ``ready_at``. Its expiry and its reported delay count from
#: that time, or from its insertion if that is later. It isn't moved if they would start more than this much earlier.
MAX_ADVANCE_MS: Final = 10
#: The time that one counter of ``get_share_counter()`` covers, and for how long it is kept for the next search.
SHARE_WINDOW_MS, SHARE_TTL_MS = 60_000, 7_200_000


class WaiterName(NamedTuple):
    """The name of a waiter, which gives its order. It has only digits, so that it sorts alike in every collation.

    Attributes:
        queue: The prefix that identifies the limit's key and the job's queue.
        priority: That prefix and the job's priority.
        level: That prefix and a digit, which is 0 if the job was woken but got no unit, and so goes first.
        group: That prefix and the job's partition key. A queue that can claim one of a group's jobs can claim all.
        since_ms: When the job began to wait.
    """

    text: str
    queue: str
    priority: str
    level: str
    group: str
    since_ms: int
    job_id: int

    @classmethod
    def parse(cls, text: str) -> WaiterName:
        queue, priority, level, group = (
            text[:end] for end in (QUEUE_END, PRIORITY_END, LEVEL_END, GROUP_END)
        )
        return cls(text, queue, priority, level, group, int(text[GROUP_END:SINCE_END]), int(text[SINCE_END:]))

    @property
    def floor(self) -> str:
        """A name that comes just before this one. No job has the ID 0."""
        return self.text[:SINCE_END].ljust(NAME_END, "0")


class WakeUp(NamedTuple):
    """What a line tells the job that it wakes. Joining a line erases it.

    Attributes:
        woken_by: The identity of the limit.
        ticket: The ticket that keeps a unit for the job, or 0.
        late_at: If the line watches the job, the time from which it must be told that the job has started.
    """

    woken_by: str
    ticket: int
    late_at: int | None

    @classmethod
    def read(cls, job: Job, payload: Mapping[str, Any]) -> WakeUp | None:
        """Return the wake-up that led to a job's claim. The signal outlasts it, and must not favor later retries."""
        if "woken_by" not in payload or not is_same_time(job.ready_at, payload["until"]):
            return None
        implied = make_ticket(job.id, from_ms(payload["until"]))  # 1.3 doesn't store the number.
        return cls(payload["woken_by"], payload.get("ticket", implied), payload.get("late_at"))

    def to_payload(self, ready_at: datetime) -> dict[str, JSON]:
        values: dict[str, JSON] = {"until": to_ms(ready_at), **self._asdict()}
        return {name: value for name, value in values.items() if value is not None}


class Share(NamedTuple):
    """A queue's account with a line, in a project with weights.

    Attributes:
        lead: Its result of ``Turns.get_lead()``.
        window: The latest of its counters that has been charged. See ``get_share_counter()``.
        charged: The value of that counter at the time.
    """

    lead: float
    window: int
    charged: int


@dataclass(slots=True, kw_only=True)
class LineState:
    """The state that is kept between searches of a line. Times are Unix times in milliseconds.

    Attributes:
        name: The name of the limit.
        signature: The limit's signature when ``due`` was set. If it has changed, the line is due at once.
        due: When the next search may find something to do.
        floors: For each queue in the line, a name that precedes those of its waiters. Searches start there, and
            so skip the deleted rows that PostgreSQL keeps for an old snapshot.
        front: For each queue, the waiter that the last search would have woken next. If there was none, the first
            job that has joined since.
        queue: The queue that had the last turn.
        cursors: The last turn of each level, the empty range of each priority and the ``Share`` of each queue.
            They have one field, because the workers of 2.0 accept no other. Use their methods.
        watched: The woken jobs that have yet to be seen starting. See ``storage.base.late_jobs``.
    """

    name: str
    key_hash: str
    signature: str
    due: int
    floors: dict[str, str] = field(default_factory=dict)
    front: list[str] = field(default_factory=list)
    queue: str = ""
    cursors: dict[str, str] = field(default_factory=dict)
    watched: dict[str, list[int]] = field(default_factory=dict)

    @classmethod
    def start(cls, limit: StepLimit, now: datetime) -> LineState:
        return cls(name=limit.name, key_hash=limit.key_hash, signature=limit.signature, due=to_ms(now))

    def get_limit(self, signatures: Mapping[str, str]) -> StepLimit:
        """Return the line's limit, with its current quotas or else with those that it last had."""
        return StepLimit.from_signature(self.name, signatures.get(self.name, self.signature), self.key_hash)

    def add(self, name: WaiterName) -> None:
        """Note a new waiter. PostgreSQL does the same in ``make_step_line_due.sql``."""
        self.floors[name.queue] = min(name.floor, self.floors.get(name.queue, name.floor))
        self.front = self.front or [name.text]

    def get_last_turn(self, level: str) -> str:
        """Return the group of a level that had the last turn, or an empty string."""
        return self.cursors.get(level, "")

    def set_last_turn(self, name: WaiterName) -> None:
        self.cursors[name.level] = name.group

    def get_empty_range(self, priority: str, place_ms: int) -> tuple[int, int]:
        """Return a range that starts before ``place_ms``, and in which only woken jobs of a priority are due."""
        start, _, end = self.cursors.get(priority, "").partition(":")
        return (int(start), int(end)) if end and int(start) < place_ms else (place_ms - 1, place_ms - 1)

    def set_empty_range(self, priority: str, start_ms: int, end_ms: int) -> None:
        self.cursors[priority] = f"{start_ms}:{end_ms}"

    def pop_shares(self) -> dict[str, Share]:
        queues = [prefix for prefix in self.cursors if len(prefix) == QUEUE_END]
        return {queue: Share(*json.loads(self.cursors.pop(queue))) for queue in queues}

    def set_share(self, queue: str, share: Share) -> None:
        self.cursors[queue] = json.dumps(share)

    def drop_unused_cursors(self) -> None:
        """Forget the levels and priorities that come before all waiters of their queue."""
        self.cursors = {
            prefix: cursor
            for prefix, cursor in self.cursors.items()
            if (floor := self.floors.get(prefix[:QUEUE_END])) and floor <= get_last_name(prefix)
        }


def get_scope(limit_name: str) -> str:
    return WAITER_SCOPE + limit_name


def get_due_entry_suffix(limit: StepLimit) -> str:
    return _to_digits(limit.identity, KEY_END)


def get_key_prefix(key_hash: str) -> str:
    return _to_digits(key_hash, KEY_END)


def get_queue_prefix(key_hash: str, queue: str) -> str:
    return get_key_prefix(key_hash) + _to_digits(queue, QUEUE_END - KEY_END)


def get_share_counter(limit_name: str, queue_prefix: str, now: datetime) -> tuple[str, int]:
    """Return the ``bucket`` and ``window_start`` of the row that counts a queue's calls outside its turns."""
    window = to_ms(now) // SHARE_WINDOW_MS * SHARE_WINDOW_MS + SHARE_TTL_MS
    return f"{SHARE}{json.dumps(limit_name)}:{queue_prefix}", window


def get_call_size(limit: StepLimit, amount: int) -> int:
    """Return what a call with this estimate counts toward its queue's share of a limit.

    That is its tokens if the limit has a quota of them, but at least those at which its quota of calls is as tight.
    """
    first = limit.quotas[0]
    tokens = next((quota for quota in limit.windows if quota.unit == "tokens"), None)
    if tokens is None:
        return 1
    if first.unit == "calls":
        amount = max(amount, tokens.allowed * first.period_s // (first.allowed * tokens.period_s))
    return count_needed_tokens(tokens, amount)


def get_priority_prefix(key_hash: str, queue: str, priority: int) -> str:
    return f"{get_queue_prefix(key_hash, queue)}{priority + 2**31:010}"


def get_group(key_hash: str, queue: str, priority: int, tenant: str, *, was_woken: bool = False) -> str:
    level = get_priority_prefix(key_hash, queue, priority) + ("0" if was_woken else "1")
    return level + _to_digits(tenant, GROUP_END - LEVEL_END)


def get_level(group: str) -> str:
    return group[:LEVEL_END]


def get_waiter_name(group: str, since: datetime, job_id: int) -> str:
    return f"{group}{to_ms(since):014}{job_id:019}"


def get_last_name(prefix: str) -> str:
    return prefix.ljust(NAME_END, "9")


def build_waiter(
    ready_at: datetime, leased_by: str | None, units: int, place: datetime | None = None, *, amount: int = 0
) -> dict[str, JSON]:
    """Return the payload for a run that is about to park until ``ready_at``, and may then make ``units`` calls.

    ``place`` is the time that orders the job in its queue when it is woken. By default, that is when it began to wait.
    ``amount`` is the estimate of its next call.
    """
    waiter: dict[str, JSON] = {"until": to_ms(ready_at), "run": leased_by, "units": units}
    if amount:
        waiter["amount"] = amount
    return waiter if place is None else {**waiter, "place": to_ms(place)}


def is_same_time(ready_at: datetime | None, until_ms: int) -> bool:
    """Return whether a job still has the time that a line recorded. The journal rounds up to a millisecond."""
    return ready_at is not None and abs(to_ms(ready_at) - until_ms) <= 1


def _to_digits(text: str, width: int) -> str:
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).digest()
    return f"{int.from_bytes(digest) % 10**width:0{width}}"
