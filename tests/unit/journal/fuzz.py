"""Fuzz the journal's decoders. Each must reject its input or decode it without loss.

    python -m tests.unit.journal.fuzz [DECODER] [CORPUS ...] [-max_total_time=60] [libFuzzer options]

DECODER is record, segment, value, events, current, manifest, marker or catalog. If it is omitted, the first
byte of each input selects the decoder. This requires the atheris package. libFuzzer saves failing inputs in
the working directory.
"""

from __future__ import annotations

import contextlib
import sys
import tracemalloc
from collections.abc import Callable
from typing import Any

import atheris  # type: ignore[import-not-found, unused-ignore]

with atheris.instrument_imports(include=["django_belay.storage.journal"]):
    from django_belay.exceptions import JournalError
    from django_belay.storage.journal.files.backup import decode_catalog
    from django_belay.storage.journal.format.event_v1 import decode_event_v1
    from django_belay.storage.journal.format.manifest import decode_manifest, encode_manifest
    from django_belay.storage.journal.format.metadata import (
        append_crc,
        decode_current,
        decode_marker,
        encode_current,
        encode_marker,
    )
    from django_belay.storage.journal.format.payloads import (
        BASE_PAIRS,
        TAIL_PAIRS,
        decode_payload,
        encode_payload,
    )
    from django_belay.storage.journal.format.record import IncompleteRecord, decode_record
    from django_belay.storage.journal.format.scan import SegmentScan
    from django_belay.storage.journal.format.value import decode_value, encode_value
    from tests.unit.journal.helpers import encode_event_v1, encode_record

PAIRS = [("base", *pair) for pair in sorted(BASE_PAIRS)] + [("tail", *pair) for pair in sorted(TAIL_PAIRS)]
MEMORY_BASE, MEMORY_FACTOR = 2_000_000, 400


def record(data: bytes) -> None:
    decoded = decode_record(data)
    if not isinstance(decoded, IncompleteRecord):
        assert encode_record(decoded.record) == data[: decoded.size]


def segment(data: bytes) -> None:
    scan = SegmentScan(
        lambda at, size: data[at : at + size], len(data), expected_id=1, expected_store=None, is_last=True
    )
    for _ in scan:
        continue


def value(data: bytes) -> None:
    assert encode_value(decode_value(data)) == data


def events(data: bytes) -> None:
    if not data:
        return
    number = data[0] % (len(PAIRS) + 6)
    if number < 6:
        assert encode_event_v1(decode_event_v1(number + 1, 1, data[1:])) == data[1:]
        return
    section, kind, schema = PAIRS[number - 6]
    assert encode_payload(decode_payload(kind, schema, data[1:], section)) == (kind, schema, data[1:])  # type: ignore[arg-type]


def current(data: bytes) -> None:
    for candidate in (data, append_crc(data)):
        try:
            assert encode_current(decode_current(candidate)) == candidate
        except JournalError:
            continue


def marker(data: bytes) -> None:
    for candidate in (data, append_crc(data)):
        try:
            assert encode_marker(decode_marker(candidate)) == candidate
        except JournalError:
            continue


def manifest(data: bytes) -> None:
    head = b"TAYM\x01\x00\x00\x00" + len(data).to_bytes(4)
    for candidate in (data, append_crc(head + data)):
        try:
            assert encode_manifest(decode_manifest(candidate)) == candidate
        except JournalError:
            continue


def catalog(data: bytes) -> None:
    decode_catalog(data)


DECODERS: dict[str, Callable[[bytes], Any]] = {
    "record": record, "segment": segment, "value": value, "events": events, "current": current,
    "manifest": manifest, "marker": marker, "catalog": catalog,
}  # fmt: skip


def check(decode: Callable[[bytes], Any], data: bytes) -> None:
    tracemalloc.reset_peak()
    before = tracemalloc.get_traced_memory()[0]
    with contextlib.suppress(JournalError):
        decode(data)
    peak = tracemalloc.get_traced_memory()[1] - before
    assert peak < MEMORY_BASE + MEMORY_FACTOR * len(data), f"Decoding {len(data)} bytes allocated {peak}."


def main() -> None:
    arguments = list(sys.argv)
    chosen = DECODERS.get(arguments[1]) if len(arguments) > 1 else None
    if chosen is not None:
        del arguments[1]
    decoders = list(DECODERS.values())

    def fuzz(data: bytes) -> None:
        if chosen is not None:
            check(chosen, data)
        elif data:
            check(decoders[data[0] % len(decoders)], data[1:])

    tracemalloc.start()
    atheris.Setup(arguments, fuzz)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
