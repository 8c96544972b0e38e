"""Decide which problems to announce, and which recoveries.

A problem can get worse under the same key, by entering a *stage*: it becomes an error, or has an incident such as a
final failure. A stage is announced like a problem of its own, but with the problem's key and without a recovery.

For example, ``failing:shop.payout`` is announced while its jobs are retrying, and again when the first of them fails.
The failures that follow belong to the same stage, until an hour passes without one or all have been dealt with.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from django_belay.contract.job import JSON
from django_belay.problems.base import Level, Problem
from django_belay.problems.rules import may_be_hidden
from django_belay.records.reserved import STAGES_KEY

#: Failures that follow this long a gap are a new problem, even if nobody has dealt with the earlier ones.
QUIET_S: Final = 3600.0
_ERROR: Final = "error"
_INCIDENT: Final = "incident"


@dataclass(slots=True, kw_only=True)
class Stage:
    """One way in which a problem has got worse. Times are Unix timestamps.

    Attributes:
        began_at: When it began, if that has not been announced yet.
        ended_at: When it ended. It is remembered for one delay, in case it returns.
    """

    began_at: float | None = None
    ended_at: float | None = None
    last_incident: float | None = None


@dataclass(slots=True, kw_only=True)
class Entry:
    """What is known about a problem. Times are Unix timestamps.

    Attributes:
        text: The description as it was announced, so that the recovery refers to the same one.
        changed_at: When the problem began, recurred or ended, if that has not been announced yet.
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
    """The problems that have been seen and their stages, by key. A change must last for ``delay_s`` to be announced."""

    delay_s: float
    entries: dict[str, Entry] = field(default_factory=dict)
    stages: dict[str, dict[str, Stage]] = field(default_factory=dict)

    def dump(self) -> JSON:
        entries = dict(self.entries)
        if self.stages:
            text = json.dumps(self.stages, default=asdict, sort_keys=True)
            entries[STAGES_KEY] = Entry(level="warning", text=text, queue=None)
        return [[key, asdict(entry)] for key, entry in entries.items()]

    def load(self, rows: JSON) -> None:
        self.entries = {key: Entry(**values) for key, values in rows}
        stored = self.entries.pop(STAGES_KEY, None)
        self.stages = {
            key: {name: Stage(**values) for name, values in stages.items()}
            for key, stages in (json.loads(stored.text) if stored else {}).items()
        }

    def observe(self, problems: Iterable[Problem], now: float) -> None:
        """Record the problems that exist now."""
        missing, self.entries = self.entries, {}
        earlier, self.stages = self.stages, {}
        for problem in problems:
            entry = missing.pop(problem.key, None) or Entry(
                level=problem.level, text=problem.text, queue=problem.queue, changed_at=now
            )
            stages = earlier[problem.key] if problem.key in earlier else _assume_stages(entry, problem)
            self.stages[problem.key] = self._update_stages(stages, problem, now)
            if not entry.is_present:  # It returned before its recovery was announced.
                entry.is_present, entry.changed_at = True, None
            if problem.last_failure is not None:
                failed_at = problem.last_failure.timestamp()
                if entry.changed_at is None and failed_at - (entry.last_failure or failed_at) > QUIET_S:
                    entry.changed_at = now
                entry.last_failure = max(failed_at, entry.last_failure or failed_at)
            self.entries[problem.key] = replace(entry, level=problem.level)
        present = set(self.entries)
        for key, entry in missing.items():
            if not entry.is_announced:
                continue
            if may_be_hidden(key, present):
                self.entries[key] = replace(entry, is_present=True, changed_at=None)
            else:
                changed_at = now if entry.is_present else entry.changed_at
                self.entries[key] = replace(entry, is_present=False, changed_at=changed_at)
            if key in earlier:
                self.stages[key] = {name: one for name, one in earlier[key].items() if one.began_at is None}

    def _update_stages(self, earlier: dict[str, Stage], problem: Problem, now: float) -> dict[str, Stage]:
        stages = {}
        for name, stage in earlier.items():
            ended_at = now if stage.ended_at is None else stage.ended_at
            if stage.began_at is None and now - ended_at < self.delay_s:
                stages[name] = replace(stage, ended_at=ended_at)
        for name, incident in _list_stages(problem).items():
            stage = replace(earlier.get(name) or Stage(began_at=now), ended_at=None)
            if incident is not None:
                if stage.began_at is None and incident - (stage.last_incident or incident) > QUIET_S:
                    stage.began_at = now
                stage.last_incident = max(incident, stage.last_incident or incident)
            stages[name] = stage
        return stages

    def find_due(self, now: float) -> dict[str, Entry]:
        """Return the changes to announce. They wait up to another delay for later ones, to share a message."""
        ages = {key: now - min(times) for key in self.entries if (times := self._list_changes(key))}
        if not ages or (min(ages.values()) < self.delay_s and max(ages.values()) < 2 * self.delay_s):
            return {}
        return {key: self.entries[key] for key, age in ages.items() if age >= self.delay_s}

    def _list_changes(self, key: str) -> list[float]:
        """Return the times of a problem's changes that have not been announced."""
        began = (stage.began_at for stage in self.stages.get(key, {}).values())
        return [at for at in (self.entries[key].changed_at, *began) if at is not None]

    def postpone(self, due: dict[str, Entry], now: float) -> None:
        """Make changes wait for another delay."""
        for key, entry in due.items():
            entry.changed_at = None if entry.changed_at is None else now
            for stage in self.stages.get(key, {}).values():
                stage.began_at = None if stage.began_at is None else now

    def mark_announced(self, due: dict[str, Entry], new: Iterable[Problem] = ()) -> None:
        """Record that changes were announced, and the description of each ``new`` problem."""
        for problem in new:
            due[problem.key].text = problem.text
        for key, entry in due.items():
            entry.is_announced, entry.changed_at = True, None
            for stage in self.stages.get(key, {}).values():
                stage.began_at = None
            if not entry.is_present:
                del self.entries[key]
                self.stages.pop(key, None)


def _list_stages(problem: Problem) -> dict[str, float | None]:
    """Map the stages that a problem is in to the time of their last incident, if they have any."""
    stages: dict[str, float | None] = {_ERROR: None} if problem.level == "error" else {}
    if problem.last_incident is not None:
        stages[_INCIDENT] = problem.last_incident.timestamp()
    return stages


def _assume_stages(entry: Entry, problem: Problem) -> dict[str, Stage]:
    """Return the stages that count as announced if none are stored: those that an earlier release had seen."""
    stages = {_ERROR: Stage()} if entry.level == "error" else {}
    incident = _list_stages(problem).get(_INCIDENT)
    if incident is not None and incident <= (entry.last_failure or incident):
        stages[_INCIDENT] = Stage(last_incident=incident)
    return stages if entry.is_announced else {}
