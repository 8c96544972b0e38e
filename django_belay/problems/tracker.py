"""Decide which problems to announce, and which recoveries."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from django_belay.contract.job import JSON
from django_belay.problems.base import Level, Problem
from django_belay.problems.rules import may_be_hidden

#: Failures that follow this long a gap are a new problem, even if nobody has dealt with the earlier ones.
QUIET_S: Final = 3600.0


@dataclass(slots=True, kw_only=True)
class Entry:
    """What is known about a problem. Times are Unix timestamps.

    Attributes:
        text: The description as it was announced, so that the recovery refers to the same one.
        changed_at: When the problem began, got worse or ended, if that has not been announced yet.
    """

    level: Level
    text: str
    queue: str | None
    is_present: bool = True
    is_announced: bool = False
    changed_at: float | None = None
    last_failure: float | None = None


@dataclass(slots=True)
class Tracker:
    """The problems that have been seen, by key. A change must last for ``delay_s`` to be announced."""

    delay_s: float
    entries: dict[str, Entry] = field(default_factory=dict)

    def dump(self) -> JSON:
        return [[key, asdict(entry)] for key, entry in self.entries.items()]

    def load(self, rows: JSON) -> None:
        self.entries = {key: Entry(**values) for key, values in rows}

    def observe(self, problems: Iterable[Problem], now: float) -> None:
        """Record the problems that exist now."""
        missing, self.entries = self.entries, {}
        for problem in problems:
            entry = missing.pop(problem.key, None) or Entry(
                level=problem.level, text=problem.text, queue=problem.queue, changed_at=now
            )
            if not entry.is_present:  # It returned before its recovery was announced.
                entry.is_present, entry.changed_at = True, None
            if entry.changed_at is None and (entry.level, problem.level) == ("warning", "error"):
                entry.changed_at = now
            if problem.last_failure is not None:
                failed_at = problem.last_failure.timestamp()
                if entry.changed_at is None and failed_at - (entry.last_failure or failed_at) > QUIET_S:
                    entry.changed_at = now
                entry.last_failure = max(failed_at, entry.last_failure or failed_at)
            text = entry.text if entry.changed_at is None else problem.text
            self.entries[problem.key] = replace(entry, level=problem.level, text=text)
        present = set(self.entries)
        for key, entry in missing.items():
            if entry.is_announced and may_be_hidden(key, present):
                self.entries[key] = replace(entry, is_present=True, changed_at=None)
            elif entry.is_announced:
                changed_at = now if entry.is_present else entry.changed_at
                self.entries[key] = replace(entry, is_present=False, changed_at=changed_at)

    def find_due(self, now: float) -> dict[str, Entry]:
        """Return the changes to announce. They wait up to another delay for later ones, to share a message."""
        ages = {key: now - at for key, entry in self.entries.items() if (at := entry.changed_at) is not None}
        if not ages or (min(ages.values()) < self.delay_s and max(ages.values()) < 2 * self.delay_s):
            return {}
        return {key: self.entries[key] for key, age in ages.items() if age >= self.delay_s}

    def mark_announced(self, due: dict[str, Entry]) -> None:
        for key, entry in due.items():
            entry.is_announced, entry.changed_at = True, None
            if not entry.is_present:
                del self.entries[key]
