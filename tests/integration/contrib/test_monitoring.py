"""What monitors read: whether jobs are worked on, and figures of all that does it."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client, override_settings
from django.urls import path
from django.utils import timezone
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from django_belay.contrib.health import health
from django_belay.contrib.prometheus import BelayCollector, metrics
from django_belay.exceptions import Unavailable
from django_belay.storage.base import NodeRow
from django_belay.testing.clock import SimClock
from tests.app import jobs
from tests.integration.manual_worker import claim, storage
from tests.integration.workers import StartWorker, eventually

urlpatterns = [
    path("health/", health, {"token": "s3cret"}),
    path("metrics/", metrics, {"token": "s3cret"}),
    path("closed/", health),
]
with_urls = override_settings(ROOT_URLCONF=__name__)
WITH_TOKEN = {"Authorization": "Bearer s3cret"}


def beat(name: str, *, claimed_s_ago: float = 0.0, heard_s_ago: float = 0.0, facts: Any = None) -> None:
    """The row of a worker process that was heard of just now."""
    now = timezone.now() - timezone.timedelta(seconds=heard_s_ago)
    claimed_at = now - timezone.timedelta(seconds=claimed_s_ago)
    storage().heartbeat(
        NodeRow(
            incarnation=name, node="n", started_at=claimed_at, beat_at=now, claimed_at=claimed_at, facts=facts
        )
    )


def ask(address: str) -> tuple[int, dict[str, Any]]:
    answer = Client().get(address, headers=WITH_TOKEN)
    return answer.status_code, answer.json()


def scraped() -> dict[tuple[str, ...], float]:
    """Samples by name and the values of their labels, which stand in the order of their names."""
    text = Client().get("/metrics/", headers=WITH_TOKEN).content.decode()
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.mark.django_db
@with_urls
def test_health_names_what_is_wrong() -> None:
    assert ask("/health/") == (200, {"problems": [], "due": 0, "workers": {}})
    jobs.echo.enqueue(1)
    status, body = ask("/health/")
    assert (status, body["problems"]) == (503, ["no worker runs, and jobs are due: 1"])
    beat("n:1")
    assert ask("/health/") == (200, {"problems": [], "due": 1, "workers": {"working": 1}})
    beat("n:2", claimed_s_ago=60)
    status, body = ask("/health/")
    assert (status, body["problems"]) == (503, ["worker processes that live but claim nothing: 1"])


@pytest.mark.django_db
@with_urls
@pytest.mark.parametrize("address", ["/health/", "/metrics/", "/closed/"])
def test_who_may_read(address: str, client: Client) -> None:
    assert client.get(address).status_code == 403
    assert client.get(address, headers={"Authorization": "Bearer None"}).status_code == 403
    assert client.post(address).status_code == 405
    user = User.objects.create_user("monitor")
    client.force_login(user)
    assert client.get(address).status_code == 403
    user.user_permissions.add(Permission.objects.get(codename="view_job", content_type__app_label="belay"))
    assert client.get(address).status_code == 200


@pytest.mark.django_db
@with_urls
def test_metrics_tell_queues_workers_and_storage() -> None:
    for number in range(3):
        jobs.echo.enqueue(number)
    claim(take=1)
    beat("n:1", facts={"running": 1, "free": 9, "ran": 41})
    beat("n:2", facts=["another SDK's"])
    beat("n:3", heard_s_ago=600, facts={"running": 0, "free": 10, "ran": 7})
    found = scraped()
    assert found["belay_up",] == 1
    assert found["belay_jobs", "default", "ready"] == 2
    assert found["belay_jobs", "default", "running"] == 1
    assert found["belay_oldest_due_seconds", "default"] >= 0
    assert found["belay_workers", "working"] == 2
    assert found["belay_workers", "stuck"] == 0
    assert found["belay_worker_slots", "free", "n:1"] == 9
    assert ("belay_worker_slots", "free", "n:3") not in found  # it is gone, and its slots with it
    assert found["belay_worker_jobs_total", "n:1"] == 41
    assert found["belay_worker_jobs_total", "n:2"] == 0
    assert any(name.startswith("belay_storage_") for name, *_ in found)
    assert not any("pid" in name for name, *_ in found)


@pytest.mark.django_db
@with_urls
def test_the_age_of_the_oldest_job_grows(belay_clock: SimClock) -> None:
    jobs.echo.enqueue(1)
    belay_clock.advance(90)
    assert scraped()["belay_oldest_due_seconds", "default"] == pytest.approx(90, abs=1)


@pytest.mark.django_db
@with_urls
def test_a_storage_that_does_not_answer_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise Unavailable("no answer")

    monkeypatch.setattr(type(storage()), "queue_stats", fail)
    assert scraped() == {("belay_up",): 0}
    assert ask("/health/") == (503, {"problems": ["no answer"]})


def test_a_registered_collector_asks_no_database_until_it_is_scraped() -> None:
    CollectorRegistry(auto_describe=True).register(BelayCollector())


@pytest.mark.django_db(transaction=True)
def test_the_file_of_a_worker_is_as_old_as_the_last_turn_of_its_claims(
    start_worker: StartWorker, tmp_path: Path
) -> None:
    file = tmp_path / "alive"

    def age_s() -> float:
        return time.time() - file.stat().st_mtime

    worker = start_worker("--alive-file", str(file))
    worker.await_log("is ready")
    child = int(worker.log.partition("child 1 (pid ")[2].partition(")")[0])
    os.kill(child, signal.SIGSTOP)
    # A file that said only that somebody lives would never be so old.
    eventually(lambda: age_s() > 4)
    os.kill(child, signal.SIGCONT)
    eventually(lambda: age_s() < 2)


def test_a_file_that_cannot_be_made_is_refused(start_worker: StartWorker, tmp_path: Path) -> None:
    worker = start_worker("--alive-file", str(tmp_path / "gone" / "alive"))
    assert worker.wait() == 1
    assert "No such file or directory; name a file that may be written" in worker.log
