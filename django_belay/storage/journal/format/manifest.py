"""The MANIFEST file, which lists a generation's base segments and is never modified.

Layout: ``TAYM`` 01 00 00 00, u32 body length, body (an encoded map), CRC32C of all preceding bytes.
"""

import struct
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, cast

from .errors import journal_error
from .limits import MAX_MANIFEST_BYTES, MAX_SEALED_BYTES, ValueLimits
from .metadata import append_crc, check_file
from .segment import SegmentHeader, encode_header
from .validators import is_id, is_seq, is_time, is_u64
from .value import Value, decode_value, encode_value

HEAD: Final = struct.Struct(">4sB3sI")
FRAMING_BYTES: Final = 16
MAX_HOURS: Final = 2_562_047_788_015
MAX_MINUTES: Final = 153_722_867_280_912
_FRONTIER: Final = "availability_frontier"
# The default node limit would reject a manifest of 9,000 segments. Each node of a segment entry takes
# 13 bytes, so with this limit only the file size matters.
_LIMITS: Final = ValueLimits(nodes=MAX_MANIFEST_BYTES // 12)
_BASE_KEYS: Final = frozenset({"bytes", "digest", "first_sequence", "id", "last_sequence"})
_SOURCE_KEYS: Final = frozenset({"digest", "id"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """The retention period for finished jobs: unlimited, or a whole number of hours or minutes."""

    unit: Literal["infinity", "hours", "minutes"] = "infinity"
    amount: int = 0

    def __str__(self) -> str:
        return "infinity" if self.unit == "infinity" else f"{self.amount} {self.unit}"

    @property
    def milliseconds(self) -> int | None:
        """The period in milliseconds, or None if unlimited.

        An amount of 0 counts as 1, as in the reference implementation.
        """
        if self.unit == "infinity":
            return None
        return max(self.amount, 1) * (3_600_000 if self.unit == "hours" else 60_000)

    @property
    def rounded(self) -> Retention:
        """The retention period rounded up to whole hours, which is how new manifests store it."""
        milliseconds = self.milliseconds
        if milliseconds is None:
            return self
        return Retention(unit="hours", amount=-(-milliseconds // 3_600_000))


INFINITY: Final = Retention()


@dataclass(frozen=True, slots=True, kw_only=True)
class BaseSegment:
    """A manifest entry for a sealed segment that compaction wrote."""

    size: int
    sha256: bytes
    first_sequence: int
    segment_id: int
    last_sequence: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceSegment:
    """A manifest entry for a sealed segment of the previous generation."""

    sha256: bytes
    segment_id: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The contents of a MANIFEST file. ``availability_frontier`` is None if the file omits it."""

    base_segments: tuple[BaseSegment, ...]
    captured_at: int
    epoch_id: bytes
    source_epoch_id: bytes | None
    source_frontier: int
    source_segments: tuple[SourceSegment, ...]
    store_id: bytes
    tail_first_sequence: int
    tail_segment_id: int
    terminal_retention: Retention
    availability_frontier: int | None = None

    def encode_tail_header(self) -> bytes:
        """Return the header of the generation's first tail segment."""
        segment_id, first = self.tail_segment_id, self.tail_first_sequence
        return encode_header(
            SegmentHeader(segment_id=segment_id, first_sequence=first, store_id=self.store_id)
        )


_REQUIRED: Final = frozenset(Manifest.__annotations__) - {_FRONTIER}


def encode_manifest(manifest: Manifest) -> bytes:
    retention = manifest.terminal_retention
    value: dict[str, Value] = {
        "base_segments": [_base_value(item) for item in manifest.base_segments],
        "captured_at": manifest.captured_at,
        "epoch_id": manifest.epoch_id,
        "source_epoch_id": manifest.source_epoch_id,
        "source_frontier": manifest.source_frontier,
        "source_segments": [
            {"digest": item.sha256, "id": item.segment_id} for item in manifest.source_segments
        ],
        "store_id": manifest.store_id,
        "tail_first_sequence": manifest.tail_first_sequence,
        "tail_segment_id": manifest.tail_segment_id,
        "terminal_retention": "infinity"
        if retention.unit == "infinity"
        else {retention.unit: retention.amount},
    }
    if manifest.availability_frontier is not None:
        value[_FRONTIER] = manifest.availability_frontier
    body = encode_value(value, _LIMITS)
    if len(body) > MAX_MANIFEST_BYTES - FRAMING_BYTES:
        raise journal_error("resource_limit", "manifest_length", len(body))
    encoded = append_crc(HEAD.pack(b"TAYM", 1, b"\x00\x00\x00", len(body)) + body)
    decode_manifest(encoded)
    return encoded


def decode_manifest(data: bytes | memoryview) -> Manifest:
    if len(data) > MAX_MANIFEST_BYTES:
        raise journal_error("physical_corruption", "metadata_length", len(data))
    check_file(data, b"TAYM", FRAMING_BYTES, MAX_MANIFEST_BYTES)
    *_, length = HEAD.unpack_from(data)
    if length != len(data) - FRAMING_BYTES:
        raise journal_error("physical_corruption", "manifest_length", length)
    value = decode_value(bytes(data[HEAD.size : -4]), _LIMITS)
    if type(value) is dict and (unknown := value.keys() - _REQUIRED - {_FRONTIER}):
        raise journal_error("unsupported_semantics", "manifest_keys", f"unknown key {min(unknown)!a:.80}")
    if type(value) is not dict or value.keys() - {_FRONTIER} != _REQUIRED:
        raise journal_error("physical_corruption", "manifest_keys")
    return _from_map(value)


def parse_retention(value: Value) -> Retention:
    """Parse a stored retention period. An unrecognized value is an error, never unlimited retention."""
    if type(value) is str and value == "infinity":
        return INFINITY
    if type(value) is dict and len(value) == 1:
        (unit, amount), *_ = value.items()
        maximum = {"hours": MAX_HOURS, "minutes": MAX_MINUTES}.get(unit)
        if maximum is None:
            raise journal_error("unsupported_semantics", "terminal_retention", f"unknown unit {unit!a:.80}")
        if type(amount) is int and 0 <= amount <= maximum:
            return Retention(unit=cast(Literal["hours", "minutes"], unit), amount=amount)
    raise journal_error("physical_corruption", "terminal_retention")


def _from_map(value: dict[str, Value]) -> Manifest:
    retention = parse_retention(value["terminal_retention"])
    bases = _parse_entries(value["base_segments"], _BASE_KEYS)
    sources = _parse_entries(value["source_segments"], _SOURCE_KEYS)
    tail_id, tail_first = value["tail_segment_id"], value["tail_first_sequence"]
    store_id, epoch_id, source_id = value["store_id"], value["epoch_id"], value["source_epoch_id"]
    frontier, orders, captured = value["source_frontier"], value.get(_FRONTIER), value["captured_at"]
    if not (is_seq(tail_id) and is_seq(tail_first)):
        raise journal_error("physical_corruption", "manifest_fields")
    if not (is_id(store_id) and is_id(epoch_id)):
        raise journal_error("physical_corruption", "manifest_id")
    if not (source_id is None or is_id(source_id)):
        raise journal_error("physical_corruption", "source_epoch")
    if not is_u64(frontier):
        raise journal_error("physical_corruption", "source_frontier")
    if not (orders is None or is_u64(orders)):
        raise journal_error("physical_corruption", _FRONTIER)
    if not is_time(captured):
        raise journal_error("physical_corruption", "captured_at")
    return Manifest(
        source_segments=_parse_sources(sources), base_segments=_parse_bases(bases, tail_id, tail_first),
        captured_at=captured, epoch_id=epoch_id, source_epoch_id=source_id, source_frontier=frontier,
        store_id=store_id, tail_first_sequence=tail_first, tail_segment_id=tail_id,
        terminal_retention=retention, availability_frontier=orders,
    )  # fmt: skip


_Entries: TypeAlias = "list[dict[str, Value]]"


def _parse_entries(value: Value, keys: frozenset[str]) -> _Entries:
    if type(value) is not list or any(type(item) is not dict or item.keys() != keys for item in value):
        raise journal_error("physical_corruption", "manifest_entries")
    return cast(_Entries, value)


def _parse_sources(entries: _Entries) -> tuple[SourceSegment, ...]:
    result = []
    for number, entry in enumerate(entries, start=1):
        segment_id, digest = entry["id"], entry["digest"]
        if type(segment_id) is not int or segment_id != number or not _is_digest(digest):
            raise journal_error("physical_corruption", "source_segments")
        result.append(SourceSegment(sha256=cast(bytes, digest), segment_id=number))
    return tuple(result)


def _parse_bases(entries: _Entries, tail_id: int, tail_first: int) -> tuple[BaseSegment, ...]:
    result = []
    next_sequence = 1
    for number, entry in enumerate(entries, start=1):
        segment_id, size, digest = entry["id"], entry["bytes"], entry["digest"]
        first, last = entry["first_sequence"], entry["last_sequence"]
        is_valid = type(segment_id) is int and segment_id == number and _is_digest(digest)
        if not (is_valid and is_seq(first) and is_seq(last) and first == next_sequence and last >= first):
            raise journal_error("physical_corruption", "base_segments")
        if type(size) is not int or not 64 <= size <= MAX_SEALED_BYTES:
            raise journal_error("physical_corruption", "base_segments")
        next_sequence = last + 1
        result.append(
            BaseSegment(
                size=size,
                sha256=cast(bytes, digest),
                first_sequence=first,
                segment_id=number,
                last_sequence=last,
            )
        )
    if (tail_id, tail_first) != (len(entries) + 1, next_sequence):
        raise journal_error("physical_corruption", "base_segments")
    return tuple(result)


def _is_digest(value: Value) -> bool:
    return type(value) is bytes and len(value) == 32


def _base_value(item: BaseSegment) -> Value:
    return {
        "bytes": item.size,
        "digest": item.sha256,
        "first_sequence": item.first_sequence,
        "id": item.segment_id,
        "last_sequence": item.last_sequence,
    }
