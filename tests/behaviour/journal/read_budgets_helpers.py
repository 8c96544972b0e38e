"""Helpers that ``test_read_budgets.py`` shares with other test modules."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any
from unittest import mock

from django_belay.storage.journal.files import journal
from django_belay.storage.journal.format.event_v1 import COMPLETED, SUCCESS, Finished, Inserted, Started
from django_belay.storage.journal.format.event_v2 import ResultRecorded, ScheduleState, encode_event_v2
from django_belay.storage.journal.format.limits import STORED_LIMITS
from django_belay.storage.journal.format.payloads import encode_payload
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from tests.unit.journal.history import definition, schedule

NOW = datetime(2024, 1, 1, tzinfo=UTC)
AT = int(NOW.timestamp() * 1000)
OPTIONS = OwnerOptions(durability="write")
WIDE = [None] * 110_000


def write_foreign_store(directory: JournalDirectory, value: Any, *, waiting: int = 1) -> None:
    """Write what a writer with higher limits could: a finished job, waiting jobs and a schedule."""

    def encode(item: Any) -> tuple[int, int, bytes]:
        if isinstance(item, ResultRecorded | ScheduleState):
            return item.event_type, 2, encode_event_v2(item, STORED_LIMITS)
        return encode_payload(item)

    job = definition(args={"value": value}, limits=STORED_LIMITS, max_args_bytes=2**24)
    keys = [bytes([number + 1]) * 16 for number in range(waiting + 1)]
    records: list[Any] = [
        Inserted(job_id=key, at=AT, definition=job, eligible_at=AT, availability_order=order)
        for order, key in enumerate(keys, start=1)
    ]
    with (
        Owner.open(directory, OPTIONS, now=NOW) as owner,
        mock.patch.object(journal, "encode_payload", encode),
    ):
        store = owner.storage.journal
        store.append([*records, Started(keys[0], 1, AT, 1, 1)])
        token = store.state.find_job(keys[0]).execution
        store.append([Finished(keys[0], 2, AT, None, COMPLETED, token, None, None, SUCCESS)])
        store.append([ResultRecorded(at=AT, expected_revision=3, job_id=keys[0], result=value)])
        state = ScheduleState(
            at=AT, schedule_id="s", expected_revision=0, revision=1, definition=schedule(args={"value": value}),
            registered_at=AT, next_at=AT, last_at=None, cancelled_at=AT, active_job_id=None, active_job_ids=(),
            membership_complete=True,
        )  # fmt: skip
        store.append([state])
