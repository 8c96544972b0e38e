"""The soak site's checks detect lost, doubled and uncommitted calls, and outages."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from soak.web.calls import Audit, Call, compare
from soak.web.server import Response, find_outages

pytestmark = pytest.mark.merge

OK = Response(page="visit", started_at=0, duration_s=0.25, status=200)
ERROR = replace(OK, status=500)
KILLED = replace(OK, status=None, was_killed=True)
PLAIN = Call(token=1, action="enqueue")
ATOMIC = replace(PLAIN, is_atomic=True)


@pytest.mark.parametrize(
    ("call", "response", "has_row", "if_absent", "if_present"),
    [
        (ATOMIC, OK, True, "lost", None),
        (ATOMIC, OK, False, "lost", None),
        (ATOMIC, ERROR, True, "lost", None),
        (ATOMIC, KILLED, True, "lost", None),
        (ATOMIC, KILLED, False, None, "uncommitted"),
        (replace(ATOMIC, rolls_back=True), OK, False, None, "uncommitted"),
        (PLAIN, OK, True, "lost", None),
        (PLAIN, ERROR, True, "lost", None),
        (PLAIN, KILLED, True, None, None),
        (PLAIN, KILLED, False, None, "uncommitted"),
    ],
)
def test_a_call_must_arrive_once_if_its_row_was_committed(
    call: Call, response: Response, has_row: bool, if_absent: str | None, if_present: str | None
) -> None:
    for times, finding in enumerate([if_absent, if_present, "doubled"]):
        audit = compare({call: response}, {1} if has_row else set(), Counter({1: times}))
        assert audit == (Audit(**{finding: [call]}) if finding else Audit())
        assert bool(audit.describe()) == bool(finding)


def test_overlapping_slow_requests_are_one_outage() -> None:
    slow = [
        replace(OK, started_at=at, duration_s=seconds) for at, seconds in ((2, 2), (1, 5), (5, 2), (9, 3))
    ]
    assert find_outages([OK, *slow], 1) == [6, 3]


def test_a_failure_is_an_outage_unless_the_process_was_killed() -> None:
    assert find_outages([ERROR], 1) == find_outages([replace(OK, status=None)], 1) == [0.25]
    assert find_outages([KILLED], 1) == []
