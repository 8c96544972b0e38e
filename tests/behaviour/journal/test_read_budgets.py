"""A store with values above the default decoding limits works once the limits are raised."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from django_belay import conf
from django_belay.contract import envelope
from django_belay.exceptions import JournalError
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.files import journal
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.format.event_v1 import COMPLETED, SUCCESS, Finished, Inserted, Started
from django_belay.storage.journal.format.event_v2 import ResultRecorded, ScheduleState, encode_event_v2
from django_belay.storage.journal.format.limits import STORED_LIMITS
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.format.payloads import encode_payload
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.handshake import WriteSettings
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, claim, make_awaiting
from tests.unit.journal.history import definition, schedule

pytestmark = pytest.mark.slow

NOW = datetime(2024, 1, 1, tzinfo=UTC)
AT = int(NOW.timestamp() * 1000)
OPTIONS = OwnerOptions(durability="write")
WIDE = [None] * 110_000
LIMIT = 110_045  # Enough for the records that hold WIDE, but not for a snapshot.


def nest(depth: int) -> Any:
    value: Any = None
    for _ in range(depth):
        value = [value]
    return value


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


def open_with(directory: JournalDirectory, **options: int) -> Owner:
    budgets = conf.JournalOptions(**options).read_budgets
    return Owner.open(directory, replace(OPTIONS, read_budgets=budgets), now=NOW)


def connect(owner: Owner) -> closing[RemoteStore]:
    owner.start()
    settings = WriteSettings(durability="write", profile="belay")
    return closing(RemoteStore(Connector(owner.journal_dir, start=None), write_settings=settings))


@pytest.mark.full
@pytest.mark.parametrize(
    ("value", "option"),
    [(WIDE, {"max_value_nodes": 120_000}), (nest(236), {"max_value_depth": 240})],
    ids=["nodes", "depth"],
)
def test_raised_limit_applies_to_every_read(tmp_path: Path, value: Any, option: dict[str, int]) -> None:
    directory, clock = JournalDirectory(tmp_path / "belay"), SimClock(NOW)
    write_foreign_store(directory, value)
    with pytest.raises(JournalError, match="resource_limit"):
        open_with(directory)
    for state in ("ready", "awaiting"):
        with open_with(directory, **option) as owner, connect(owner) as store:
            compact(owner.storage.journal, now_ms=AT, retention=INFINITY)
            [finished] = store.list_jobs(JobFilter(states=["succeeded"]), limit=9)
            [waiting] = store.list_jobs(JobFilter(states=[state]), limit=9)
            assert finished.input == waiting.input == {"value": value}
            assert envelope.decode(finished.result) == value
            for job in claim(store, clock):
                ack_job(store, clock, job, make_awaiting(job))


def test_compaction_does_not_write_a_store_that_would_not_open(tmp_path: Path) -> None:
    directory = JournalDirectory(tmp_path / "belay")
    write_foreign_store(directory, WIDE)
    budgets = conf.JournalOptions(max_value_nodes=LIMIT).read_budgets
    with (
        open_with(directory, max_value_nodes=LIMIT) as owner,
        pytest.raises(JournalError, match="output_nodes"),
    ):
        compact(owner.storage.journal, now_ms=AT, retention=INFINITY)
    inspect(str(directory.store), budgets)


def test_claim_takes_only_the_jobs_that_fit_in_a_response(remote_store: RemoteStore, clock: SimClock) -> None:
    ids = [job_id for _ in range(5) for job_id in add(remote_store, clock, input={"text": "," * 1_500_000})]
    claimed: list[int] = []
    while jobs := claim(remote_store, clock):
        claimed += [job.id for job in jobs]
    assert claimed == ids
