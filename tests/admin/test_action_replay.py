"""The replay action, which runs job code in a subprocess."""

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
from tests.admin.helpers import act, confirm, page_text, signed_state, user_with
from tests.app import jobs
from tests.integration.manual_worker import run as finish_next
from tests.integration.workers import journal_site, worker_environment

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def storage_for_drain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give subprocesses access to the test storage."""
    with journal_site(tmp_path) as storage:
        for name, value in worker_environment(storage).items():
            monkeypatch.setenv(name, value)
        if storage:
            index = f"{storage['STORAGE']['OPTIONS']['directory']}/{INDEX}"
            monkeypatch.setitem(connections["belay"].settings_dict, "NAME", index)
        yield


def make_succeeded_job(result: bytes) -> int:
    job = jobs.echo.enqueue("a value to hide")
    finish_next(Succeeded(result))
    wait_for_index()
    return job.id


def test_replays_are_off_by_default(admin_client: Client) -> None:
    assert act(admin_client, "replay", ids=make_succeeded_job(b"1")).status_code == 403


@pytest.mark.release
def test_replay_reports_divergence() -> None:
    job_id = make_succeeded_job(b'"another value"')
    with override_belay(ADMIN_REPLAY=True):
        for client, can_view_payload in (
            (user_with("view_job", "replay_job"), False),
            (user_with("view_job", "replay_job", "view_job_payload", name="trusted"), True),
        ):
            page = act(client, "replay", run=signed_state(act(client, "replay", ids=job_id)))
            assert "The replay diverged from the step history." in page_text(page)
            assert "differs from the recorded result" in page_text(page)
            assert ("a value to hide" in page_text(page)) is can_view_payload
    assert belay.get(job_id).state == "succeeded"
    assert LogEntry.objects.filter(object_id=job_id, change_message="Replayed.").count() == 2


@pytest.mark.release
def test_bulk_replay_reports_each_outcome(admin_client: Client) -> None:
    matching, diverging = make_succeeded_job(b'"a value to hide"'), make_succeeded_job(b"2")
    with override_belay(ADMIN_REPLAY=True):
        messages = confirm(admin_client, "replay", act(admin_client, "replay", ids=[matching, diverging]))
    assert messages[0] == "1 job was replayed and matched its step history."
    assert f"diverged from its step history: {diverging}." in messages[1]


def test_replay_reports_timeout_and_missing_job() -> None:
    assert replay_in_subprocess(2**40, timeout_s=0.01) == {"refused": "the replay timed out after 0.01 s"}
    assert str(2**40) in str(replay_in_subprocess(2**40)["refused"])
