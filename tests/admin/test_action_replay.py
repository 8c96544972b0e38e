"""Replays from the admin: switched on, in a process of their own, writing nothing."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connections
from django.test import Client

from django_belay import client as belay
from django_belay.contract.outcome import Succeeded
from django_belay.databases import INDEX
from django_belay.inspection.waiting import wait_for_index
from django_belay.management.processes.replay import replay_in_subprocess
from django_belay.testing import override_belay
from tests.admin.helpers import act, confirm, signed, text_of, user_with
from tests.app import jobs
from tests.integration.manual_worker import run as end_next
from tests.integration.workers import journal_site, reach_tests

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def reachable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Lets another process work on the tests' database."""
    with journal_site(tmp_path) as storage:
        for name, value in reach_tests(storage).items():
            monkeypatch.setenv(name, value)
        if storage:
            index = f"{storage['STORAGE']['OPTIONS']['directory']}/{INDEX}"
            monkeypatch.setitem(connections["belay"].settings_dict, "NAME", index)
        yield


def ended(result: bytes) -> int:
    job = jobs.echo.enqueue("a value to hide")
    end_next(Succeeded(result))
    wait_for_index()
    return job.id


def test_replays_are_off_by_default(admin_client: Client) -> None:
    assert act(admin_client, "replay", ids=ended(b"1")).status_code == 403


def test_a_replay_says_where_code_and_record_part_ways() -> None:
    job_id = ended(b'"another value"')
    with override_belay(ADMIN_REPLAY=True):
        for client, sees in (
            (user_with("view_job", "replay_job"), False),
            (user_with("view_job", "replay_job", "view_job_payload", name="trusted"), True),
        ):
            page = act(client, "replay", run=signed(act(client, "replay", ids=job_id)))
            assert "The replay diverged from the step history." in text_of(page)
            assert "differs from the recorded result" in text_of(page)
            assert ("a value to hide" in text_of(page)) is sees
    assert belay.get(job_id).state == "succeeded"
    assert LogEntry.objects.filter(object_id=job_id, change_message="Replayed.").count() == 2


def test_several_jobs_are_replayed_one_a_request(admin_client: Client) -> None:
    agrees, parts = ended(b'"a value to hide"'), ended(b"2")
    with override_belay(ADMIN_REPLAY=True):
        said = confirm(admin_client, "replay", act(admin_client, "replay", ids=[agrees, parts]))
    assert said[0] == "1 job was replayed and matched its step history."
    assert f"diverged from its step history: {parts}." in said[1]


def test_a_replay_that_takes_too_long_or_finds_no_job_says_so() -> None:
    assert replay_in_subprocess(2**40, timeout_s=0.01) == {"refused": "it was not done within 0.01 s"}
    assert str(2**40) in str(replay_in_subprocess(2**40)["refused"])
