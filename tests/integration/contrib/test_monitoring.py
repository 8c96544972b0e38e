"""The health view, Prometheus metrics and the worker's liveness file."""

from __future__ import annotations

import os
import signal
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client, override_settings
from django.urls import path
from django.utils import timezone
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from django_belay.contract.outcome import Failed
from django_belay.contrib.health import health
from django_belay.contrib.prometheus import BelayCollector, metrics
from django_belay.exceptions import Unavailable
from django_belay.problems import find_problems
from django_belay.storage.base import NodeRow
from django_belay.testing.clock import SimClock
from tests.app import jobs
from tests.integration.manual_worker import claim, run, storage
from tests.integration.workers import StartWorker, eventually

urlpatterns = [
    path("health/", health, {"token": "s3cret"}),
    path("metrics/", metrics, {"token": "s3cret"}),
    path("closed/", health),
]
with_urls = override_settings(ROOT_URLCONF=__name__)
WITH_TOKEN = {"Authorization": "Bearer s3cret"}


def write_heartbeat(
    name: str, *, claimed_s_ago: float = 0.0, seen_s_ago: float = 0.0, facts: Any = None
) -> None:
    now = timezone.now() - timedelta(seconds=seen_s_ago)
    claimed_at = now - timedelta(seconds=claimed_s_ago)
    storage().heartbeat(
        NodeRow(
            incarnation=name, node="n", started_at=claimed_at, beat_at=now, claimed_at=claimed_at, facts=facts
        )
    )


def get_json(url: str) -> tuple[int, dict[str, Any]]:
    response = Client().get(url, headers=WITH_TOKEN)
    return response.status_code, response.json()


def scrape() -> dict[tuple[str, ...], float]:
    """Return sample values keyed by (metric name, *label values), with labels sorted by name."""
    text = Client().get("/metrics/", headers=WITH_TOKEN).content.decode()
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.mark.django_db
@with_urls
def test_health_reports_problems() -> None:
    assert get_json("/health/") == (200, {"problems": [], "due": 0, "workers": {}})
    jobs.echo.enqueue(1)
    status, body = get_json("/health/")
    assert (status, body["problems"]) == (503, [problem.text for problem in find_problems()])
    assert "no workers are running" in body["problems"][0]
    write_heartbeat("n:1", facts={"queues": {"default": 1}})
    assert get_json("/health/") == (200, {"problems": [], "due": 1, "workers": {"working": 1}})
    run(Failed(error={"error": "boom"}))
    status, body = get_json("/health/")
    assert (status, body["problems"]) == (200, ["1 belay_testapp.echo job failed."])
    jobs.send_receipt.enqueue(1)
    status, body = get_json("/health/")
    assert status == 503
    assert body["problems"][0].startswith("Queue mail has 1 job due but no workers.")


@pytest.mark.django_db
@with_urls
@pytest.mark.parametrize("url", ["/health/", "/metrics/", "/closed/"])
def test_access_requires_token_or_permission(url: str, client: Client) -> None:
    assert client.get(url).status_code == 403
    assert client.get(url, headers={"Authorization": "Bearer None"}).status_code == 403
    assert client.post(url).status_code == 405
    user = User.objects.create_user("monitor")
    client.force_login(user)
    assert client.get(url).status_code == 403
    user.user_permissions.add(Permission.objects.get(codename="view_job", content_type__app_label="belay"))
    assert client.get(url).status_code == 200


@pytest.mark.django_db
@with_urls
def test_metrics_cover_queues_workers_and_storage() -> None:
    for number in range(3):
        jobs.echo.enqueue(number)
    claim(take=1)
    busy = {"queues": {"default": 10}, "running_by_queue": {"default": 1}}
    write_heartbeat("n:1", facts={"running": 1, "free": 99, "ran": 41, **busy})
    write_heartbeat("n:2", facts=["written by another SDK"])
    write_heartbeat("n:3", seen_s_ago=600, facts={"running": 0, "free": 10, "ran": 7})
    samples = scrape()
    assert samples["belay_up",] == 1
    assert samples["belay_jobs", "default", "ready"] == 2
    assert samples["belay_jobs", "default", "running"] == 1
    assert samples["belay_oldest_due_seconds", "default"] >= 0
    assert samples["belay_workers", "working"] == 2
    assert samples["belay_workers", "stuck"] == 0
    assert samples["belay_worker_slots", "free", "n:1"] == 9
    assert ("belay_worker_slots", "free", "n:3") not in samples  # Its heartbeat is stale.
    assert samples["belay_worker_jobs_total", "n:1"] == 41
    assert samples["belay_worker_jobs_total", "n:2"] == 0
    for stat, value in storage().stats().items():
        if type(value) in (int, float) and not stat.endswith(("_pid", "_s")):
            assert (f"belay_storage_{stat}",) in samples
    assert not any("pid" in name for name, *_ in samples)


@pytest.mark.django_db
@with_urls
def test_oldest_due_seconds(belay_clock: SimClock) -> None:
    jobs.echo.enqueue(1)
    belay_clock.advance(90)
    assert scrape()["belay_oldest_due_seconds", "default"] == pytest.approx(90, abs=1)


@pytest.mark.django_db
@with_urls
def test_unavailable_storage_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise Unavailable("connection lost")

    monkeypatch.setattr(type(storage()), "queue_stats", fail)
    assert scrape() == {("belay_up",): 0}
    assert get_json("/health/") == (
        503,
        {"problems": ["The storage backend is unavailable: connection lost"]},
    )


@pytest.mark.django_db
@with_urls
def test_every_metric_can_be_selected_by_name() -> None:
    jobs.echo.enqueue(1)
    write_heartbeat("n:1")
    registry = CollectorRegistry()
    registry.register(BelayCollector())
    for name in {sample.name for family in registry.collect() for sample in family.samples}:
        [family] = registry.restricted_registry([name]).collect()
        assert {sample.name for sample in family.samples} == {name}
    text = (
        Client().get("/metrics/", {"name[]": ["belay_up", "belay_jobs"]}, headers=WITH_TOKEN).content.decode()
    )
    assert [family.name for family in text_string_to_metric_families(text)] == ["belay_up", "belay_jobs"]


def test_registering_collector_does_not_query_storage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BelayCollector, "collect", lambda self: pytest.fail("collect() was called."))
    CollectorRegistry(auto_describe=True).register(BelayCollector())


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_alive_file_tracks_claim_loop(start_worker: StartWorker, tmp_path: Path) -> None:
    file = tmp_path / "alive"

    def age_s() -> float:
        return time.time() - file.stat().st_mtime

    worker = start_worker("--alive-file", str(file))
    worker.await_log("is ready")
    pid = int(worker.log.partition("Worker process 1 (pid ")[2].partition(")")[0])
    os.kill(pid, signal.SIGSTOP)
    # The file must go stale even though the supervisor is still running.
    eventually(lambda: age_s() > 4)
    resumed_at = time.time()
    os.kill(pid, signal.SIGCONT)
    eventually(lambda: file.stat().st_mtime >= resumed_at)


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_unwritable_alive_file_is_rejected(start_worker: StartWorker, tmp_path: Path) -> None:
    file = tmp_path / "missing" / "alive"
    worker = start_worker("--alive-file", str(file))
    assert worker.wait() == 1
    assert f"Cannot write to --alive-file {file}: No such file or directory." in worker.log
