"""The tail of a job's log, which is the payload of its ``$log`` signal."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

from django_belay.contract.encryption import Key, decrypt_if_needed
from django_belay.contract.job import JSON
from django_belay.exceptions import BelayError

MAX_LINES: Final = 500
MAX_BYTES: Final = 65_536
#: The approximate size of a stored line's timestamp, attempt and punctuation.
_OVERHEAD_BYTES: Final = 64


class LogMessage(NamedTuple):
    """A log record, formatted and masked.

    Attributes:
        step: The innermost step that was running, or an empty string.
        is_replayed: Whether an earlier run had got past the point at which this one logged it.
        is_formatted: Whether the text came from the project's formatter, and so may include the time. Not stored.
    """

    level: str
    logger: str
    step: str
    text: str
    is_replayed: bool = False
    is_formatted: bool = False

    @property
    def content(self) -> tuple[str, ...]:
        return *self.source, self.text

    @property
    def source(self) -> tuple[str, ...]:
        return self.level, self.logger, self.step

    @property
    def stored(self) -> tuple[str | bool, ...]:
        return *self.content, self.is_replayed


class LogLine(NamedTuple):
    at: datetime
    attempt: int
    message: LogMessage

    @property
    def size(self) -> int:
        return _OVERHEAD_BYTES + len("".join(self.message.content).encode())


class Tail(NamedTuple):
    """The lines of all of a job's runs, oldest first, and whether any were dropped to make room."""

    lines: tuple[LogLine, ...] = ()
    is_truncated: bool = False
    lacks_key: bool = False

    @classmethod
    def decode(cls, payload: JSON, keys: Sequence[Key] = ()) -> Tail:
        """Read a signal's payload, ignoring anything malformed. That of an encrypted job needs its key."""
        try:
            payload = decrypt_if_needed(payload, keys)
        except BelayError:
            return cls(lacks_key=True)
        if not isinstance(payload, dict) or not isinstance(payload.get("lines"), list):
            return cls()
        lines = []
        for item in payload["lines"]:
            match item:
                case [str(at), int(attempt), str(), str(), str(), str(), bool(), *_]:
                    with suppress(ValueError):
                        lines.append(LogLine(datetime.fromisoformat(at), attempt, LogMessage(*item[2:7])))
        return cls(tuple(lines), payload.get("truncated") is True)

    def encode(self) -> JSON:
        lines = [[line.at.isoformat(), line.attempt, *line.message.stored] for line in self.lines]
        return {"lines": lines, "truncated": self.is_truncated}

    @property
    def size(self) -> int:
        return sum(line.size for line in self.lines)

    def extend(self, later: Tail) -> Tail:
        """Add the lines of a later run, without those that it has only repeated."""
        added = self._skip_repeats(later)
        tail = trim([*self.lines, *added], MAX_BYTES)
        return Tail(tail.lines, tail.is_truncated or self.is_truncated or later.is_truncated)

    def _skip_repeats(self, later: Tail) -> Iterator[LogLine]:
        """Omit the replayed lines that this tail has or may have had.

        A job can also park without a record, so that its replay seems to end early. Every run of an attempt starts
        from the top, so a line outside steps is new only once the run has logged it more often than earlier ones.
        """
        known = {line.message.content for line in self.lines}
        sources = {line.message.source for line in self.lines}
        counts = Counter((line.attempt, line.message.content) for line in self.lines if not line.message.step)
        for line in later.lines:
            message = line.message
            counts[line.attempt, message.content] -= 1
            if message.is_replayed:
                is_known = message.source in sources if message.is_formatted else message.content in known
                is_repeat = self.is_truncated or is_known
            else:
                is_repeat = counts[line.attempt, message.content] >= 0 and not later.is_truncated
            if not is_repeat:
                yield line


def trim(lines: Sequence[LogLine], max_bytes: int) -> Tail:
    """Return the lines that fit, but at least one. Replayed lines are dropped first, and then the oldest."""
    if len(lines) == 1:
        return Tail(tuple(lines))
    ranked = sorted(range(len(lines)), key=lambda index: (lines[index].message.is_replayed, -index))
    kept: list[int] = []
    size = 0
    for index in ranked[:MAX_LINES]:
        size += lines[index].size
        if kept and size > max_bytes:
            break
        kept.append(index)
    return Tail(tuple(lines[index] for index in sorted(kept)), len(kept) < len(lines))
