"""Compare the calls that requests made with those that reached the journal."""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

from soak.driver.rows import TERMINAL
from soak.driver.values import read_value

from .server import Response

QUEUE: Final = "web"
#: The token of the job that is enqueued after all calls.
LAST_TOKEN: Final = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """A request to write a row and call django_belay.

    Attributes:
        token: A number that identifies the call in the database and in the journal.
        action: An ``order`` is an enqueue of a job that waits, so that it can be the target of later calls.
        kill: When to kill the process that serves the request.
    """

    token: int
    action: Literal["enqueue", "order", "signal", "send", "cancel"]
    target: int = 0
    is_atomic: bool = False
    rolls_back: bool = False
    kill: Literal["before the commit", "after the commit", "at random"] | None = None


@dataclass(slots=True)
class Audit:
    """The calls that never arrived, arrived more than once, or arrived without having been committed."""

    lost: list[Call] = field(default_factory=list)
    doubled: list[Call] = field(default_factory=list)
    uncommitted: list[Call] = field(default_factory=list)

    def describe(self) -> list[str]:
        groups = {"lost": self.lost, "doubled": self.doubled, "arrived without a commit": self.uncommitted}
        return [f"{label}: {call}" for label, calls in groups.items() for call in calls]


def compare(calls: Mapping[Call, Response], committed: Collection[int], arrivals: Counter[int]) -> Audit:
    """Check that a call arrived once if its row was committed, and otherwise never."""
    audit = Audit()
    for call, response in calls.items():
        times = arrivals[call.token]
        is_confirmed = response.status == 200 and not call.rolls_back
        if times > 1:
            audit.doubled.append(call)
        elif call.token not in committed and not is_confirmed:
            if times:
                audit.uncommitted.append(call)
        # Without a transaction, a process can be killed between the row and the call.
        elif not times and (call.is_atomic or not response.was_killed):
            audit.lost.append(call)
    return audit


def audit_calls(directory: Path, calls: Mapping[Call, Response]) -> Audit:
    """Check the calls against the site's database and the journal's index, after the jobs have finished.

    This counts stored jobs and messages, so it doesn't matter how often a job ran.
    """
    committed = {token for (token,) in read_rows(directory / "db.sqlite3", "SELECT token FROM web_visit")}
    cancellations = {call.target: call.token for call in calls if call.action == "cancel"}
    arrivals: Counter[int] = Counter()
    for job_id, state, token, received in _read_jobs(directory):
        arrivals.update([token, *received])
        if state == "cancelled" and job_id in cancellations:
            arrivals[cancellations[job_id]] += 1
    return compare(calls, committed, arrivals)


def have_jobs_finished(directory: Path) -> bool:
    """Return whether the index has the last job, and shows all of the site's jobs as finished."""
    try:
        jobs = _read_jobs(directory)
    except sqlite3.OperationalError:  # The index is being built.
        return False
    has_last = any(token == LAST_TOKEN for _, _, token, _ in jobs)
    return has_last and all(state in TERMINAL for _, state, _, _ in jobs)


def _read_jobs(directory: Path) -> list[tuple[int, str, int, list[int]]]:
    query = "SELECT id, state, input, result FROM belay_jobs WHERE kind IN ('Soak.Receipt', 'Soak.Order')"
    return [
        (job_id, state, json.loads(arguments)["token"], read_value(result) or [])
        for job_id, state, arguments, result in read_rows(directory / "belay/index.sqlite3", query)
    ]


def read_rows(database: Path, query: str) -> list[Any]:
    # A reader needs write access to roll back the transaction of a killed process.
    with closing(sqlite3.connect(f"{database.as_uri()}?mode=rw", uri=True, timeout=30)) as connection:
        return connection.execute(query).fetchall()
