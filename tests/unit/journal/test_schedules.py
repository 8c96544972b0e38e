"""Test stores that contain Tay schedules. The reference codec builds the records in Tay 1.8's format."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.event_v2 import decode_event_v2
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.format.payloads import decode_payload
from django_belay.storage.journal.state.store_state import StoreState
from soak.reference_codec import read_segment, read_value, record, value

from .fixtures import FIXTURE_DIR, JOB, OTHER, PAYLOADS, SCHEDULE, mutation
from .helpers import catch_code, verify

OPTIONS = JournalOptions(durability="write")
INSERT = PAYLOADS["mutation-8-1-inserted"]
CHECKPOINT = {
    "active_job_id": None, "at": 1, "cancelled_at": None, "definition": SCHEDULE, "expected_revision": 0,
    "last_at": None, "next_at": 60, "registered_at": 1, "revision": 1, "schedule_id": "s",
}  # fmt: skip
STATE = {**CHECKPOINT, "active_job_ids": [], "membership_complete": True}


def event(kind, expected, **fields):
    return kind, 2, value({"at": 1000, "expected_revision": expected, "schedule_id": "s", **fields})


def registered(expected=0):
    return event(7, expected, at=1, definition=SCHEDULE, next_at=60)


def advanced(expected, due=60):
    return event(8, expected, due_at=due, next_at=due + 60)


def cancelled(expected, **fields):
    return event(9, expected, **fields)


def delivered(expected, due=60, job=JOB):
    return event(11, expected, due_at=due, next_at=due + 60, active_job_id=job.hex())


def checkpoint(**changes):
    return 12, 2, value({**CHECKPOINT, **changes})


def full_state(**changes):
    return 13, 2, value({**STATE, **changes})


def replay(records, section="tail"):
    """Apply records with sequence numbers from 101, and return the schedule."""
    state = StoreState()
    for sequence, item in enumerate(records, 101):
        apply = state.apply_base if section == "base" else state.apply
        apply(decode_payload(*item, section), 0, sequence)
    assert not state.has_nonstandard_schedules
    return state.schedules["s"]


def append(root, *records):
    segment = max(Path(root).glob("epochs/*/segments/*.tay"))
    data = segment.read_bytes()
    first, existing, _ = read_segment(data, int(segment.stem), data[24:40])
    for sequence, (kind, schema, payload) in enumerate(records, first + len(existing)):
        data += record(kind, schema, sequence, payload)
    segment.write_bytes(data)


def compact_and_read(root, offline=True):
    """Compact a store and return the schedule records of its new base."""
    with open_journal(root, OPTIONS) as journal:
        compact(journal, now_ms=5000, retention=INFINITY, offline=offline)
    data = min(Path(root).glob("epochs/*/segments/*.tay")).read_bytes()
    return [
        read_value(payload) for kind, _, _, payload in read_segment(data, 1, data[24:40])[1] if kind == 13
    ]


@pytest.mark.parametrize("section", ["base", "tail"])
@pytest.mark.parametrize(
    ("records", "revision"),
    [
        ([registered()], 101),
        ([full_state(), advanced(1)], 102),
        ([full_state(), cancelled(1)], 102),
        ([full_state(), registered(1)], 102),
        ([full_state(revision=37), delivered(37)], 38),
        ([checkpoint(revision=37)], 37),
        ([full_state(), checkpoint(expected_revision=1, revision=2)], 2),
        ([checkpoint(), full_state(expected_revision=1, revision=2)], 2),
        ([full_state(schedule_id="z"), full_state(revision=37)], 37),
    ],
)
def test_revision_follows_the_record_type(records, revision, section):
    assert replay(records, section).revision == revision


@pytest.mark.parametrize(
    ("records", "code"),
    [
        ([advanced(1)], "missing_schedule"),
        ([cancelled(1)], "missing_schedule"),
        ([full_state(expected_revision=1, revision=2)], "revision_conflict"),
        ([full_state(), full_state()], "revision_conflict"),
        ([registered(), registered()], "revision_conflict"),
        ([registered(), advanced(100)], "revision_conflict"),
        ([full_state(), delivered(1), delivered(1, 120)], "revision_conflict"),
        ([full_state(), delivered(1, 59)], "due_conflict"),
        ([full_state(cancelled_at=5), delivered(1)], "cancelled_schedule"),
    ],
)
def test_invalid_history_is_rejected(records, code):
    assert catch_code(replay, records) == code


@pytest.mark.parametrize(
    "changes",
    [
        {"last_at": 60}, {"expected_revision": 5, "revision": 7}, {"active_job_id": "0" * 32},
        {"active_job_id": JOB.hex().upper()}, {"active_job_id": "1"}, {"active_job_ids": [JOB]},
        {"active_job_ids": [OTHER.hex(), JOB.hex()]}, {"active_job_ids": [JOB.hex(), JOB.hex()]},
    ],
)  # fmt: skip
def test_invalid_fields_are_rejected(changes):
    assert catch_code(decode_event_v2, *full_state(**changes)) == "invalid_event"


def test_delivery_keeps_only_unfinished_jobs():
    records = [INSERT, full_state(active_job_ids=[OTHER.hex()]), delivered(1)]
    assert replay(records).active_job_ids == {JOB.hex()}
    schedule = replay([*records, (8, 1, mutation(5, 1, execution_token=None)), delivered(2, 120)])
    assert (schedule.active_job_id, schedule.active_job_ids) == (JOB.hex(), set())


@pytest.mark.parametrize("item", [advanced(1), checkpoint(expected_revision=1, revision=2, next_at=120)])
def test_older_record_types_keep_the_active_jobs(item):
    schedule = replay([full_state(active_job_ids=[JOB.hex()]), item])
    assert (schedule.next_at, schedule.active_job_ids, schedule.membership_complete) == (
        120,
        {JOB.hex()},
        True,
    )


def test_registration_resets_a_schedule():
    records = [INSERT, full_state(), delivered(1), cancelled(2), cancelled(104, at=2000)]
    assert replay(records).cancelled_at == 2000
    schedule = replay([*records, registered(105)])
    assert (schedule.cancelled_at, schedule.last_at, schedule.active_job_id) == (None, None, None)
    assert (schedule.active_job_ids, schedule.membership_complete) == (set(), False)


@pytest.mark.parametrize("offline", [True, False])
def test_compaction_preserves_schedule_identity(root, offline):
    other = {**STATE, "schedule_id": "a", "revision": 37, "cancelled_at": 9, "active_job_ids": [OTHER.hex()]}
    append(root, full_state(**other), registered(), INSERT, advanced(2), delivered(4, 120))
    assert verify(root)["schedules"] == 2
    expected = {
        **STATE, "revision": 5, "last_at": 120, "next_at": 180, "active_job_id": JOB.hex(),
        "active_job_ids": [JOB.hex()], "membership_complete": False,
    }  # fmt: skip
    assert compact_and_read(root, offline) == [other, expected]
    append(root, delivered(5, 180))
    assert compact_and_read(root, offline) == [
        other,
        {**expected, "revision": 6, "last_at": 180, "next_at": 240},
    ]


def test_salvage_preserves_schedule_identity(root):
    append(root, INSERT, registered(), advanced(2), advanced(99))
    salvage(root, f"{root}-copy", durability="write")
    [schedule] = compact_and_read(f"{root}-copy")
    assert (schedule["revision"], schedule["next_at"]) == (3, 120)


def test_compaction_converts_schedules_of_the_first_release(tmp_path):
    """The fixture was written by commit 0d41ca8, with two schedules in its base and one in its tail."""
    root = str(tmp_path.resolve())
    shutil.unpack_archive(FIXTURE_DIR / "schedules-0d41ca8.zip", root)
    with open_journal(root, OPTIONS) as journal:
        assert journal.state.has_nonstandard_schedules
    keys = ("schedule_id", "revision", "last_at", "next_at", "active_job_ids")
    assert [[item[key] for key in keys] for item in compact_and_read(root)] == [
        ["again", 4, None, 60, [JOB.hex()]],
        ["base", 3, 120, 180, [JOB.hex()]],
        ["tail", 3, 120, 180, [JOB.hex()]],
    ]
    with open_journal(root, OPTIONS) as journal:
        assert not journal.state.has_nonstandard_schedules
