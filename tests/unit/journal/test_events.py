"""Test payload validation, and that the fast and full decoders give the same results."""

from __future__ import annotations

import random
import struct
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.definition import define_job, parse_definition
from django_belay.storage.journal.format.event_v1 import Available, Inserted, decode_event_v1
from django_belay.storage.journal.format.event_v2 import ResultRecorded, decode_event_v2, encode_event_v2
from django_belay.storage.journal.format.extension import (
    Row,
    decode_body,
    decode_extension,
    encode_body,
    encode_extension,
)
from django_belay.storage.journal.format.limits import READ_LIMITS, ValueLimits
from django_belay.storage.journal.format.mutation import decode_mutation, encode_mutation
from django_belay.storage.journal.format.payloads import decode_payload, encode_payload
from django_belay.storage.journal.format.snapshot import CoreJob, decode_snapshot, encode_snapshot
from django_belay.storage.journal.format.value import encode_value
from django_belay.storage.journal.state.store_state import StoreState

from .fixtures import DEFINITION, PAYLOADS, SCHEDULE, STATE, T, event_v1, mutation, snapshot
from .helpers import catch_code, encode_event_v1
from .history import History

NO_FAST_PATH = ValueLimits(depth=63)  # The fast path requires a depth limit of at least 64.


def outcome(decode: Any, payload: bytes, limits: ValueLimits) -> object:
    try:
        return decode(payload, limits)
    except JournalError as error:
        return error.refusal


@pytest.mark.parametrize("seed", range(3))
def test_fast_and_full_decoding_agree_on_mutations_and_snapshots(seed: int) -> None:
    rng = random.Random(seed)
    history, state = History(seed=seed), StoreState()
    for _ in range(150):
        item = history.draw(state)
        state.apply(item)
        kind, schema, payload = encode_payload(item)
        if (kind, schema) != (8, 1):
            continue
        assert decode_mutation(payload) == decode_mutation(payload, NO_FAST_PATH) == item
        for _ in range(12):
            changed = damage(payload, rng)
            assert outcome(decode_mutation, changed, READ_LIMITS) == outcome(
                decode_mutation, changed, NO_FAST_PATH
            )
    for job in state.jobs.values():
        assert isinstance(job, CoreJob)
        payload = encode_snapshot(job)
        assert decode_snapshot(payload) == decode_snapshot(payload, NO_FAST_PATH) == job
        for _ in range(12):
            changed = damage(payload, rng)
            assert outcome(decode_snapshot, changed, READ_LIMITS) == outcome(
                decode_snapshot, changed, NO_FAST_PATH
            )


@pytest.mark.parametrize("seed", range(3))
def test_fast_and_full_decoding_agree_on_results(seed: int) -> None:
    rng = random.Random(seed)
    read = partial(decode_event_v2, 10, 2)
    deepest: Any = None
    for _ in range(61):
        deepest = [deepest]
    for result in (None, 7, "text", [1, {"a": -1.5}], {"b": {"c": []}}, deepest):
        event = ResultRecorded(at=T, expected_revision=4, job_id=b"J" * 16, result=result)
        payload = encode_event_v2(event)
        assert read(payload) == read(payload, NO_FAST_PATH) == event
        for _ in range(60):
            changed = damage(payload, rng)
            assert outcome(read, changed, READ_LIMITS) == outcome(read, changed, NO_FAST_PATH)


def damage(payload: bytes, rng: random.Random) -> bytes:
    changed = bytearray(payload)
    pick = rng.random()
    at = rng.randrange(len(changed))
    if pick < 0.5:
        changed[at] ^= 1 << rng.randrange(8)
    elif pick < 0.7:
        changed[at] = rng.choice([0, 1, 4, 5, 6, 7, 8, 9, 255])
    elif pick < 0.85:
        del changed[at:]
    else:
        changed[at:at] = rng.randbytes(rng.randrange(1, 10))
    return bytes(changed)


@settings(max_examples=400)
@given(st.sampled_from(sorted(PAYLOADS)), st.randoms(use_true_random=False))
def test_damaged_payload_is_rejected_or_round_trips(name: str, rng: random.Random) -> None:
    kind, schema, payload = PAYLOADS[name]
    changed = damage(payload, rng)
    is_event_v1 = kind <= 6 and schema == 1
    section = "base" if (kind, schema) in {(7, 1), (12, 2), (129, 1), (130, 1)} else "tail"
    try:
        if is_event_v1:
            decoded = decode_event_v1(kind, schema, changed)
        else:
            decoded = decode_payload(kind, schema, changed, section)
    except JournalError:
        return
    if is_event_v1:
        assert encode_event_v1(decoded) == changed
    else:
        assert encode_payload(decoded) == (kind, schema, changed)


MAP_PAYLOADS = {
    name: item for name, item in PAYLOADS.items() if item[1] == 2 or item[0] <= 6 or item[0] >= 128
}


@pytest.mark.parametrize("name", sorted(MAP_PAYLOADS))
def test_extra_missing_and_mistyped_keys_are_rejected(name: str) -> None:
    from soak.reference_codec import read_value, value

    kind, schema, payload = PAYLOADS[name]
    content = read_value(payload)
    decode: Any = decode_event_v2 if schema == 2 else decode_event_v1 if kind <= 6 else decode_extension
    expected = "invalid_extension" if kind >= 128 else "invalid_event"
    assert catch_code(decode, kind, schema, value({**content, "zzz": None})) == expected
    for key in content:
        assert (
            catch_code(decode, kind, schema, value({k: v for k, v in content.items() if k != key}))
            == expected
        )
        if key not in ("result", "active_job_id", "cancelled_at", "last_at"):
            assert catch_code(decode, kind, schema, value({**content, key: 1.0})) == expected


@pytest.mark.parametrize(
    ("payload", "name"),
    [
        (b"", "invalid_mutation"),
        (bytes(40), "invalid_mutation"),
        (mutation(7, 1), "mutation_kind"),
        (mutation(3, 2, attempt=1, cycle_token=1)[:-1], "truncated_value"),
        (bytes(16) + mutation(3, 2, attempt=1, cycle_token=1)[16:], "job_id"),
        (mutation(1, 1, availability_order=1, definition=DEFINITION, eligible_at=T), "revision"),
        (mutation(3, 0, attempt=1, cycle_token=1), "revision"),
        (
            mutation(3, 2)[:25] + struct.pack(">QQ", 9, T) + encode_value({"attempt": 1, "cycle_token": 1}),
            "revision",
        ),
        (mutation(3, 2)[:33] + struct.pack(">Q", 2**63) + encode_value({}), "timestamp"),
        (mutation(3, 2, attempt=1), "mutation_keys"),
        (mutation(3, 2, attempt=1, cycle_token=1, availability_order=1), "mutation_keys"),
        (mutation(2, 1, availability_order=None, due_at=T), "availability_order"),
        (mutation(2, 1, availability_order=0, due_at=T), "availability_order"),
        (
            mutation(1, 0, availability_order=None, definition=DEFINITION, eligible_at=T + 1),
            "availability_order",
        ),
        (
            mutation(1, 0, availability_order=1, definition=DEFINITION, eligible_at=T + 2),
            "availability_order",
        ),
        (mutation(1, 0, availability_order=1, definition=DEFINITION, eligible_at=T), "invalid_event"),
        (mutation(2, 1, availability_order=1, due_at=T + 3), "invalid_event"),
        (mutation(3, 2, attempt=0, cycle_token=1), "invalid_event"),
        (mutation(3, 2, attempt=65_536, cycle_token=1), "invalid_event"),
        (mutation(5, 2, execution_token=0), "invalid_event"),
        (mutation(6, 2, availability_order=1, mode=2, new_due_at=T + 6), "invalid_event"),
        (mutation(6, 2, availability_order=1, mode=1, new_due_at=T), "invalid_event"),
    ],
)
def test_invalid_mutation_reports_first_error(payload: bytes, name: str) -> None:
    assert catch_code(decode_mutation, payload) == name


@pytest.mark.parametrize("outcome_code", range(-1, 5))
@pytest.mark.parametrize("disposition", range(-1, 4))
def test_finished_event_accepts_only_published_combinations(outcome_code: int, disposition: int) -> None:
    allowed = {
        0: ({None}, {0}), 1: ({1, 2, 3, 4, 6}, {1, 2}), 2: ({5}, {1, 2}), 3: ({7}, {1}),
    }.get(outcome_code, (set(), set()))  # fmt: skip
    for code, next_attempt in product([None, *range(9)], [None, 2]):
        diagnostic = None if code is None else {"code": code, "version": 1}
        payload = event_v1(
            4, 3, diagnostic=diagnostic, disposition=disposition, execution_token=3, next_attempt=next_attempt,
            next_due_at=None if next_attempt is None else T, outcome=outcome_code,
        )  # fmt: skip
        valid = (
            code in allowed[0]
            and disposition in allowed[1]
            and (next_attempt is not None) == (disposition == 1)
        )
        if valid:
            decode_event_v1(4, 1, payload)
        else:
            assert catch_code(decode_event_v1, 4, 1, payload) == "invalid_event"


@pytest.mark.parametrize(
    ("changes", "valid"),
    [
        ({}, True),
        ({"args": []}, False),
        ({"args": {"x": b"1"}}, False),
        ({"args": {"x": [{"y": b"1"}]}}, False),
        ({"definition_version": 2}, False),
        ({"definition_version": True}, False),
        ({"max_attempts": 0}, False),
        ({"max_attempts": 65_535}, True),
        ({"max_attempts": 65_536}, False),
        ({"queue_key": ""}, False),
        ({"queue_key": "é" * 127}, True),
        ({"queue_key": "é" * 128}, False),
        ({"queue_key": "a\x00"}, False),
        ({"retry_policy": {**DEFINITION["retry_policy"], "cap_ms": 60_001}}, False),
        ({"retry_policy": {**DEFINITION["retry_policy"], "base_ms": 1000.0}}, False),
        ({"scheduled_at": 2**63 - 1}, True),
        ({"scheduled_at": 2**63}, False),
        ({"timeout_ms": 0}, False),
        ({"timeout_ms": 86_400_000}, True),
        ({"timeout_ms": 86_400_001}, False),
        ({"worker_key": 5}, False),
    ],
)
def test_job_definition_validation(changes: dict[str, Any], valid: bool) -> None:
    value = {**DEFINITION, **changes}
    assert (parse_definition(value) is not None) == valid
    payload = mutation(1, 0, availability_order=1, definition=value, eligible_at=T + 1)
    if valid and value["scheduled_at"] is None:
        decoded = decode_mutation(payload)
        assert isinstance(decoded, Inserted)
        assert decoded.definition.encoded == encode_value(value)
    elif not valid:
        assert catch_code(decode_mutation, payload) == "invalid_event"


def test_define_job_rejects_empty_worker_key() -> None:
    assert catch_code(define_job, worker_key="", args={}) == "definition"


def test_insert_limits_are_stricter_than_read_limits() -> None:
    deep: Any = "x"
    for _ in range(31):
        deep = [deep]
    define_job(worker_key="w", args={"a": "x" * 262_000})
    for args in ({"a": "x" * 262_144}, {"a": deep}, {"a": [0] * 10_000}):
        assert catch_code(define_job, worker_key="w", args=args) in (
            "max_insert_args_bytes",
            "resource_limit",
        )
        value = {**DEFINITION, "args": args}
        assert isinstance(
            decode_mutation(mutation(1, 0, availability_order=1, definition=value, eligible_at=T + 1)),
            Inserted,
        )


@pytest.mark.parametrize(
    ("changes", "prefix", "name"),
    [
        ({"state": "lost"}, (1, 1, None), "snapshot_state"),
        ({"definition": {}}, (1, 1, None), "definition"),
        ({}, (0, 0, None), "revision"),
        ({}, (1, 2, None), "revision"),
        ({"attempt": 4}, (1, 1, None), "attempt"),
        ({"next_attempt": 0}, (1, 1, None), "next_attempt"),
        ({"next_attempt": 4}, (1, 1, None), "next_attempt"),
        ({"inserted_at": None}, (1, 1, None), "timestamp"),
        ({"eligible_at": -1}, (1, 1, None), "timestamp"),
        ({"attempted_at": 2**63}, (1, 1, None), "timestamp"),
        ({"availability_order": 0}, (1, 1, None), "availability_order"),
        ({}, (1, 1, 2), "execution_token"),
        ({"diagnostic": {"code": 8, "version": 1}}, (1, 1, None), "diagnostic"),
        ({"diagnostic": {"code": 1, "version": 2}}, (1, 1, None), "diagnostic"),
        ({"terminal_at": T}, (1, 1, None), "terminal_at"),
        ({"state": "completed", "terminal_at": T}, (1, 1, None), "terminal_at"),
        ({"state": "cancelled", "terminal_at": T, "completed_at": T}, (1, 1, None), "terminal_at"),
        ({"availability_order": None}, (1, 1, None), "state_fields"),
        ({"attempt": 1}, (1, 1, None), "state_fields"),
        ({"state": "scheduled", "availability_order": None}, (2, 1, None), "state_fields"),
        ({"state": "executing", "availability_order": None, "eligible_at": None}, (1, 1, 1), "state_fields"),
        (
            {"state": "retryable", "availability_order": None, "attempt": 1, "attempted_at": T},
            (3, 1, None),
            "state_fields",
        ),
    ],
)
def test_invalid_snapshot_reports_first_error(
    changes: dict[str, Any], prefix: tuple[int, int, int | None], name: str
) -> None:
    base = {"state": "available", "availability_order": 9, "eligible_at": T, "next_attempt": 1}
    payload = snapshot(*prefix, **{**base, **changes})
    assert catch_code(decode_snapshot, payload) == name
    assert catch_code(decode_snapshot, payload, NO_FAST_PATH) == name


def test_snapshot_prefix() -> None:
    valid = PAYLOADS["snapshot-7-1-available"][2]
    assert catch_code(decode_snapshot, valid[:32]) == "invalid_snapshot"
    assert catch_code(decode_snapshot, valid[:32] + b"\x02" + valid[33:]) == "execution_token"
    assert catch_code(decode_snapshot, valid[:32] + b"\x01" + bytes(7)) == "invalid_snapshot"
    assert catch_code(decode_snapshot, valid[:32] + b"\x01" + bytes(8) + valid[33:]) == "execution_token"
    assert catch_code(decode_snapshot, bytes(16) + valid[16:]) == "job_id"
    assert catch_code(decode_snapshot, valid + b"\x00") == "trailing_bytes"
    assert catch_code(decode_snapshot, valid[:33] + encode_value({})) == "snapshot_keys"


def test_record_types_are_restricted_to_base_or_tail() -> None:
    for name, (kind, schema, payload) in PAYLOADS.items():
        base = schema == 2 or (kind, schema) in {(7, 1), (129, 1), (130, 1)}
        tail = (kind, schema) == (8, 1) or schema == 2 or kind in (128, 129, 131)
        for section, legal in (("base", base), ("tail", tail)):
            if legal:
                assert encode_payload(decode_payload(kind, schema, payload, section)) == (
                    kind,
                    schema,
                    payload,
                )  # type: ignore[arg-type]
            else:
                assert catch_code(decode_payload, kind, schema, payload, section) == "record_profile", name
    assert catch_code(decode_payload, 8, 3, b"", "tail") == "payload_schema"
    assert catch_code(decode_payload, 99, 1, b"", "tail") == "record_profile"


def test_unknown_type_or_schema_is_rejected() -> None:
    assert catch_code(decode_event_v1, 7, 1, b"") == "unknown_event_type"
    assert catch_code(decode_event_v1, 1, 2, b"") == "unsupported_payload_schema"
    assert catch_code(decode_event_v2, 14, 2, b"") == "unknown_event_type"
    assert catch_code(decode_event_v2, 7, 1, b"") == "unsupported_payload_schema"
    assert catch_code(decode_extension, 132, 1, b"") == "unknown_event_type"
    assert catch_code(decode_extension, 128, 2, b"") == "unsupported_payload_schema"


@pytest.mark.parametrize(
    "changes",
    [
        {"catch_up": "none"}, {"overlap": "maybe"}, {"expression": ""}, {"expression": 5}, {"kind": "daily"},
        {"kind": "every"}, {"kind": "every", "expression": 0}, {"task": ""}, {"timezone": ""}, {"args": None},
        {"options": {"a": b"1"}}, {"expression": "x" * 129},
    ],
)  # fmt: skip
def test_invalid_schedule_definition_is_rejected(changes: dict[str, Any]) -> None:
    content = {
        **STATE,
        "active_job_ids": [],
        "membership_complete": True,
        "definition": {**SCHEDULE, **changes},
    }
    assert catch_code(decode_event_v2, 13, 2, encode_value(content)) == "invalid_event"


@pytest.mark.parametrize(
    "changes",
    [
        {"revision": 6}, {"revision": 0, "expected_revision": -1}, {"membership_complete": 1},
        {"active_job_ids": [bytes(16)]}, {"active_job_ids": [b"b" * 16, b"a" * 16]},
        {"active_job_ids": [b"a" * 16, b"a" * 16]}, {"active_job_ids": ["a" * 16]}, {"active_job_ids": None},
        {"registered_at": None}, {"schedule_id": "x" * 129}, {"schedule_id": ""},
    ],
)  # fmt: skip
def test_invalid_schedule_state_is_rejected(changes: dict[str, Any]) -> None:
    content = {**STATE, "active_job_ids": [b"a" * 16], "membership_complete": True, **changes}
    assert catch_code(decode_event_v2, 13, 2, encode_value(content)) == "invalid_event"


def test_encoders_reject_invalid_events() -> None:
    valid = Available(job_id=b"j" * 16, expected_revision=1, at=5, due_at=5, availability_order=1)
    encode_mutation(valid)
    assert catch_code(encode_mutation, replace(valid, due_at=6)) == "invalid_event"
    assert catch_code(encode_mutation, replace(valid, availability_order=None)) == "availability_order"
    assert catch_code(encode_mutation, replace(valid, expected_revision=True)) == "invalid_event"
    assert catch_code(encode_mutation, replace(valid, expected_revision=2**64 - 1)) == "revision"
    event = decode_event_v2(9, 2, PAYLOADS["event-9-2-cancelled"][2])
    assert catch_code(encode_event_v2, replace(event, schedule_id="")) == "invalid_event"
    assert catch_code(encode_extension, Row(job_id=bytes(16), row=b"{}")) == "invalid_extension"


@pytest.mark.parametrize(
    "body", [b'{"a":"\\ud800"}', b'{"a":"\\udc00\\ud800"}', b'"\xed\xa0\x80"', b'{"a":NaN}', b"[-Infinity]",
             '{"a":1}'.encode("utf-16"), b'\xef\xbb\xbf{"a":1}'],
)  # fmt: skip
def test_unencodable_body_is_rejected_on_read(body: bytes) -> None:
    assert catch_code(decode_body, body) == "invalid_extension"


def test_lone_surrogate_is_rejected_on_write() -> None:
    assert catch_code(encode_body, {"a": "\ud800"}) == "invalid_extension"
    assert decode_body(b'{"a":"\\ud83d\\ude00"}') == decode_body(encode_body({"a": "\U0001f600"}))
