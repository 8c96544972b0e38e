"""Alerts about problems and their recovery."""

from __future__ import annotations

import socket
import threading
from datetime import timedelta
from email import message_from_bytes, policy
from types import SimpleNamespace

import pytest
from aiosmtpd.controller import Controller
from django.conf.urls.i18n import i18n_patterns
from django.contrib import admin
from django.core.checks import run_checks
from django.urls import path
from django.utils import translation

from django_belay import bulk, client, conf
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Frozen, Retried
from django_belay.exceptions import Unavailable
from django_belay.problems import Problem, alerts
from django_belay.problems.tracker import Tracker
from django_belay.records.reserved import ALERTS_SCOPE, DIVERGED_SCOPE
from django_belay.signals import job_enqueued
from django_belay.storage.base import Ack, NodeRow
from tests.app import jobs
from tests.integration.manual_worker import claim, storage
from tests.integration.workers import eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.merge]
sent = []


def handler(alert):
    sent.append(alert)


async def async_handler(alert):
    sent.append(alert)


def enqueuing_handler(alert):
    jobs.echo.enqueue(alert.subject)


async def async_enqueuing_handler(alert):
    await jobs.echo.aenqueue(alert.subject)


def bystander_handler(alert):
    """Send the alert while another thread of the process enqueues a job."""
    thread = threading.Thread(
        target=job_enqueued.send, args=["other"], kwargs={"job_ids": [1], "queue": "default"}
    )
    thread.start()
    thread.join()


class Cluster:
    """Three watchers that take turns to check for problems."""

    def __init__(self, clock):
        self.clock = clock
        self.watchers = [alerts.Watcher(storage(), conf.get().alerts) for _ in range(3)]

    def run(self, seconds):
        """Advance the time, and return the subjects of the alerts that were sent."""
        before = len(sent)
        for _ in range(seconds // 30):
            for watcher in self.watchers:
                watcher.check()
            self.clock.advance(30)
        return [alert.subject for alert in sent[before:]]

    def fail(self, kind="shop.payout", count=1, outcome=None):
        now = self.clock.now()
        storage().insert_jobs([NewJob(kind=kind, input={"name": "Jane Doe"}) for _ in range(count)], now=now)
        for job in claim(take=count, now=now):
            outcome = outcome or Failed(error={"error": "Jane Doe"})
            storage().ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=now)

    def retry(self):
        """Leave enough jobs retrying to be a problem."""
        later = self.clock.now() + timedelta(days=1)
        self.fail(count=10, outcome=Retried(ready_at=later, error={"error": "Jane Doe"}))

    def freeze(self, difference):
        self.fail(outcome=Frozen(error={"error": "Jane Doe", "difference": difference}))

    def restart(self):
        self.watchers[0].role.release()
        self.watchers.reverse()


@pytest.fixture
def cluster(belay_clock, settings, monkeypatch):
    options = {"HANDLER": f"{__name__}.handler", "SITE_URL": "https://shop.example.org/"}
    settings.BELAY = {**settings.BELAY, "ALERTS": options}
    monkeypatch.setattr("django_belay.engine.supervisor.role.CLAIM_S", 0)
    monkeypatch.setattr(alerts.connections, "close_all", lambda: None)
    sent.clear()
    return Cluster(belay_clock)


def dismiss_all():
    assert list(bulk.dismiss(bulk.where(states=["failed"])))


@pytest.mark.parametrize(
    ("name", "is_queued"),
    [("enqueuing_handler", True), ("async_enqueuing_handler", True), ("bystander_handler", False)],
)
def test_alert_that_is_left_to_a_job_is_not_logged_as_sent(settings, caplog, name, is_queued):
    settings.BELAY = {**settings.BELAY, "ALERTS": {"HANDLER": f"{__name__}.{name}"}}
    caplog.set_level("INFO", "django_belay.alerts")
    alert = alerts.build_alert([Problem("no-workers", "error", "No workers.")], [], None)
    alerts.Watcher(storage(), conf.get().alerts)._send(alert)
    [record] = [record for record in caplog.records if record.name == "django_belay.alerts"]
    assert record.levelname == ("WARNING" if is_queued else "INFO")
    assert record.message.startswith("Sent an alert") != is_queued
    assert ("belay_testapp.echo" in record.message) == is_queued
    assert not job_enqueued.has_listeners()


def test_failures_are_one_alert_and_one_recovery(cluster):
    cluster.fail(count=5)
    assert cluster.run(30) == []
    cluster.fail("shop.refund")
    assert cluster.run(90) == ["2 new problems with jobs"]
    [alert] = sent
    assert alert.text.startswith(
        "Warning: 5 shop.payout jobs failed.\nhttps://shop.example.org/admin/belay/failure/?kind=shop.payout\n"
    )
    assert "Jane Doe" not in repr(alert)
    cluster.fail(count=5)
    assert cluster.run(150) == []
    dismiss_all()
    assert cluster.run(150) == ["Resolved: 2 problems with jobs"]
    assert [problem.text for problem in sent[1].resolved] == [problem.text for problem in alert.new]


@pytest.mark.release
def test_brief_changes_are_not_announced(cluster):
    cluster.fail()
    cluster.run(60)
    dismiss_all()
    assert cluster.run(90) == []
    cluster.fail()
    assert len(cluster.run(90)) == 1
    dismiss_all()
    cluster.run(60)
    cluster.fail()
    assert cluster.run(90) == []


@pytest.mark.release
def test_old_failure_does_not_hide_the_next_outage(cluster):
    cluster.fail()
    assert len(cluster.run(90)) == 1
    cluster.clock.advance(timedelta(hours=2))
    assert cluster.run(90) == []
    cluster.fail(count=3)
    assert cluster.run(150) == ["Warning: 4 shop.payout jobs failed."]


RETRYING = "10 shop.payout jobs are retrying after errors."


@pytest.mark.release
def test_final_failures_are_announced_once_after_retries_were(cluster):
    cluster.retry()
    assert cluster.run(90) == [f"Warning: {RETRYING}"]
    cluster.fail()
    assert cluster.run(30) == []
    cluster.restart()
    assert cluster.run(60) == [f"Warning: 1 shop.payout job failed. {RETRYING}"]
    assert [problem.key for alert in sent for problem in alert.new] == ["failing:shop.payout"] * 2
    cluster.fail()
    cluster.restart()
    assert cluster.run(150) == []
    dismiss_all()
    assert list(bulk.cancel(bulk.where(states=["ready"])))
    assert cluster.run(90) == ["Resolved: 1 shop.payout job failed."]
    assert storage().find_signal([ALERTS_SCOPE], "seen").payload == []


@pytest.mark.release
def test_old_failure_does_not_hide_final_failures_after_retries(cluster):
    cluster.fail()
    cluster.clock.advance(timedelta(hours=2))
    cluster.retry()
    assert cluster.run(90) == [f"Warning: 1 shop.payout job failed. {RETRYING}"]
    cluster.fail()
    assert cluster.run(150) == [f"Warning: 2 shop.payout jobs failed. {RETRYING}"]


@pytest.mark.release
def test_final_failures_among_retries_follow_the_delay(cluster):
    cluster.retry()
    cluster.run(90)
    for lasts_s, is_gone_s, expected in [(60, 30, 0), (90, 60, 1), (90, 90, 0), (90, 0, 1)]:
        cluster.fail()
        assert len(cluster.run(lasts_s)) == expected
        dismiss_all()
        assert cluster.run(is_gone_s) == []


@pytest.mark.release
def test_unsent_alert_about_final_failures_is_sent_after_a_delay(cluster, monkeypatch, caplog):
    cluster.retry()
    cluster.run(90)
    cluster.fail()
    with monkeypatch.context() as patch:
        patch.setattr(cluster.watchers[0], "_handler", lambda alert: 1 / 0)
        cluster.run(120)
    assert caplog.text.count("Could not send an alert") == 1
    assert len(cluster.run(150)) == 1


@pytest.mark.release
def test_each_group_of_frozen_jobs_is_announced_after_retries_were(cluster):
    cluster.retry()
    cluster.run(90)
    for difference in ("It called 'a'.", "It called 'b'."):
        cluster.freeze(difference)
        [subject] = cluster.run(150)
        assert "1 shop.payout job is frozen" in subject
        assert difference in sent[-1].text


@pytest.mark.release
def test_old_frozen_job_does_not_hide_the_next_of_its_group(cluster):
    for gap, expected in [(0, 1), (50, 0), (50, 0), (70, 1)]:
        cluster.clock.advance(timedelta(minutes=gap))
        cluster.freeze("It called 'a'.")
        assert len(cluster.run(90)) == expected
    assert "4 shop.payout jobs are frozen" in sent[-1].text


@pytest.mark.release
def test_old_divergence_does_not_hide_the_next(cluster):
    for job_id, gap, expected in [(1, 0, 1), (2, 50, 0), (3, 50, 0), (4, 70, 1)]:
        cluster.clock.advance(timedelta(minutes=gap))
        report = {"job": job_id, "text": "It returned early."}
        storage().write_signal(DIVERGED_SCOPE, "shop.payout", report, now=cluster.clock.now())
        assert len(cluster.run(90)) == expected


#: An entry as release 1.3 stores it.
OLD_ENTRY = {
    "level": "warning",
    "text": "Announced.",
    "queue": "default",
    "is_present": True,
    "is_announced": True,
    "changed_at": None,
    "last_failure": None,
}


@pytest.mark.release
@pytest.mark.first_case
@pytest.mark.parametrize("fails", ["before", "during", "after"])
def test_upgrade_announces_only_failures_that_the_earlier_release_did_not_see(cluster, fails):
    cluster.retry()
    if fails == "before":
        cluster.fail()
    entry = {**OLD_ENTRY, "last_failure": cluster.clock.now().timestamp()}
    storage().write_signal(ALERTS_SCOPE, "seen", [["failing:shop.payout", entry]], now=cluster.clock.now())
    cluster.clock.advance(10)
    if fails == "after":
        assert cluster.run(90) == []
    if fails != "before":
        cluster.fail()
    assert len(cluster.run(150)) == (fails != "before")


def test_level_that_flaps_is_announced_once():
    tracker, announced = Tracker(delay_s=60), []
    for index, level in enumerate("wwwewweeeweeeweee"):
        now = index * 30
        tracker.observe([Problem("schedule:report", "error" if level == "e" else "warning", "Late.")], now)
        announced += [(index, entry.level) for entry in tracker.find_due(now).values()]
        tracker.mark_announced(tracker.find_due(now))
    assert announced == [(2, "warning"), (8, "error")]


def test_warning_that_becomes_an_error_is_announced_again():
    tracker = Tracker(delay_s=60)
    for start, level, expected in [
        (0, "warning", 1),
        (100, "error", 1),
        (200, "error", 0),
        (300, "warning", 0),
    ]:
        tracker.observe([Problem("schedule:report", level, "Late.")], start)
        due = tracker.find_due(start + 60)
        assert len(due) == expected
        tracker.mark_announced(due)


@pytest.mark.release
def test_problem_that_a_worse_one_covers_is_not_resolved(cluster):
    now = cluster.clock.now()
    storage().insert_jobs([NewJob(kind="k", queue="mail")], now=now)
    until = now + timedelta(seconds=90)
    storage().heartbeat(
        NodeRow(incarnation="a", node="a", started_at=now, beat_at=until, claimed_at=until, facts={})
    )
    [subject] = cluster.run(90)
    assert subject.startswith("Error: Queue mail has 1 job due but no workers.")
    cluster.run(180)
    assert [([item.key for item in alert.new], alert.resolved) for alert in sent[1:]] == [
        (["no-workers"], [])
    ]
    assert list(bulk.cancel(bulk.where(queue="mail")))
    cluster.run(90)
    assert "Resolved: Queue mail has 1 job due but no workers.\n" in sent[2].text


@pytest.mark.parametrize(
    ("key", "first"),
    [
        ("schedule:Dr. Who", "Schedule Dr. Who did not run at 2027-01-09 17:30 UTC."),
        ("backlog:mail", "Jobs in der Warteschlange mail warten bis zu 5 Min. lang."),
        ("backlog:mail", "Jobs in der Warteschlange mail warten bis zu 2 Std. 5 Min. lang."),
    ],
)
def test_recovery_keeps_the_whole_first_sentence(key, first):
    alert = alerts.build_alert([], [Problem(key, "error", f"{first} Check the workers. Soon.")], None)
    assert alert.subject == f"Resolved: {first}"


@pytest.mark.release
def test_successor_knows_what_was_announced(cluster):
    cluster.fail()
    assert len(cluster.run(90)) == 1
    cluster.watchers.pop(0).role.release()
    assert cluster.run(90) == []
    dismiss_all()
    assert cluster.run(90) == ["Resolved: 1 shop.payout job failed."]


@pytest.mark.first_case
@pytest.mark.parametrize("hangs", [False, True])
def test_unsent_alert_is_sent_later(cluster, monkeypatch, caplog, hangs):
    def refuse(alert):
        if hangs:
            released.wait()
        raise ConnectionRefusedError

    released, holder = threading.Event(), cluster.watchers[0]
    cluster.fail()
    with monkeypatch.context() as patch:
        patch.setattr(holder, "_handler", refuse)
        patch.setattr(holder, "interval_s", 0.01)
        patch.setattr(alerts, "SEND_TIMEOUT_S", 0.05)
        assert cluster.run(90) == []
        released.set()
    assert caplog.text.count("Could not send an alert") == 1
    assert len(cluster.run(150)) == 1


def test_storage_outage_is_one_alert_and_one_recovery(cluster, monkeypatch):
    def fail(*args, **kwargs):
        raise Unavailable("connection lost")

    cluster.fail()
    assert len(cluster.run(90)) == 1
    with monkeypatch.context() as patch:
        patch.setattr(type(storage()), "find_signal", fail)
        assert cluster.run(300) == ["Error: The storage backend is unavailable: connection lost"]
    cluster.watchers[0].role.release()
    cluster.watchers.reverse()  # Another process takes over.
    assert cluster.run(150) == ["Resolved: The storage backend is unavailable: connection lost"]


def test_async_handler(cluster, settings):
    settings.BELAY = {**settings.BELAY, "ALERTS": {"HANDLER": f"{__name__}.async_handler"}}
    cluster.fail()
    assert len(Cluster(cluster.clock).run(90)) == 1


def test_broken_urlconf_is_logged_and_does_not_stop_an_alert(cluster, settings, caplog):
    settings.ROOT_URLCONF = "no.such.urls"
    cluster.fail()
    cluster.run(90)
    assert [alert.text for alert in sent] == ["Warning: 1 shop.payout job failed."]
    assert "Could not build an alert's link" in caplog.text


def test_message_is_bounded_and_its_subject_is_one_line(cluster):
    cluster.fail("a\nBcc: " + "x" * 200)
    [subject] = cluster.run(90)
    assert "\n" not in subject
    assert len(subject) <= 121
    alert = alerts.build_alert([Problem(str(n), "error", "Down.") for n in range(1000)], [], "http://h")
    assert alert.text.endswith("Down.\n\n980 more\n\nOverview: http://h/admin/belay/overview/")


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("value", "hosts", "ids"),
    [
        (False, ["*"], []),
        ("false", ["*"], []),
        (True, ["*"], ["belay.W031", "belay.W032"]),
        ("1", [".example.org"], ["belay.W031"]),
        ("shop.post", ["*"], ["belay.E003"]),
        ({"HANDLER": "no.such"}, ["example.org"], ["belay.E013"]),
        ({"HANDLER": f"{__name__}.handler", "SITE_URL": "example.org"}, ["*"], ["belay.E003"]),
        ({"HANDLER": f"{__name__}.handler", "delay": 1}, ["example.org"], ["belay.E002"]),
    ],
)
def test_checks(settings, value, hosts, ids):
    before = run_checks(tags=["belay"])
    settings.BELAY, settings.ALLOWED_HOSTS = {**settings.BELAY, "ALERTS": value}, hosts
    assert [message.id for message in run_checks(tags=["belay"]) if message not in before] == ids


@pytest.mark.parametrize(
    ("hosts", "site_url"),
    [
        (
            ["0.0.0.0", "10.0.0.7", "[::1]", "web", "localhost", "*", "shop.example.org"],
            "https://shop.example.org",
        ),
        (["0.0.0.0"], None),
        ([".example.org"], "https://example.org"),
        (["example.org", "www.example.org"], "https://example.org"),
    ],
)
def test_default_site_url_is_the_first_allowed_domain(settings, hosts, site_url):
    settings.ALLOWED_HOSTS = hosts
    settings.BELAY = {**settings.BELAY, "ALERTS": True}
    assert conf.get().alerts.site_url == site_url


@pytest.mark.first_case
@pytest.mark.parametrize("language", ["en-us", "de-at", "pt-br"])
@pytest.mark.parametrize("has_prefix", [True, False])
def test_links_open_an_admin_under_i18n_patterns(settings, admin_client, language, has_prefix):
    settings.LANGUAGE_CODE = language
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "django.middleware.locale.LocaleMiddleware"]
    settings.ROOT_URLCONF = tuple(
        i18n_patterns(path("admin/", admin.site.urls), prefix_default_language=has_prefix)
    )
    with translation.override(language):
        link = alerts.build_alert([Problem("key", "error", "Down.")], [], None).text.split()[-1]
        assert admin_client.get(link).status_code == 200


WORKER = """
import django
from django.conf import settings
from django.core.management import execute_from_command_line

settings.ADMINS = [("Ops", "ops@example.org")] if django.VERSION < (6,) else ["ops@example.org"]
settings.EMAIL_HOST, settings.EMAIL_PORT = "127.0.0.1", {port}
execute_from_command_line(["manage.py", "belay_worker"])
"""


@pytest.mark.release
def test_three_workers_mail_one_alert_and_one_recovery(start_worker):
    async def receive(server, session, envelope):
        subjects.append(message_from_bytes(envelope.content, policy=policy.default)["Subject"])
        return "250 OK"

    subjects = []
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
    workers = [start_worker(code=WORKER.format(port=port), ALERTS={"DELAY": 0.4}) for _ in range(3)]
    for worker in workers:
        worker.await_log("is ready")
    # The jobs fail because they lack an argument.
    bad = [NewJob(kind="belay_testapp.echo", queue="work", max_attempts=1) for _ in range(100)]
    storage().insert_jobs(bad, now=conf.clock().now())
    eventually(lambda: sum(queue.failed for queue in client.stats()) == 100)

    def count_refusals():
        return sum(worker.log.count("Could not send an alert") for worker in workers)

    before = count_refusals()
    eventually(lambda: count_refusals() > before + 1)  # The next attempt sees all failures.
    server = Controller(SimpleNamespace(handle_DATA=receive), hostname="127.0.0.1", port=port)
    server.start()
    try:
        eventually(lambda: subjects)
        sender = eventually(
            lambda: next((worker for worker in workers if "Sent an alert" in worker.log), None)
        )
        sender.terminate()
        assert sender.wait() == 0
        dismiss_all()
        eventually(lambda: len(subjects) > 1)
    finally:
        server.stop()
    problem = subjects[0].removeprefix("[Django] Warning: ")
    assert problem == "100 belay_testapp.echo jobs failed."
    assert subjects[1:] == [f"[Django] Resolved: {problem}"]
