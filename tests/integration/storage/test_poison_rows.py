"""An invalid row does not break its queue, the sweeper, the admin, commands or job handles."""

from __future__ import annotations

import json
import logging
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from html import unescape
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, transaction
from django.db.models import Max, Min
from django.http import HttpResponse
from django.test import Client, RequestFactory
from django.urls import reverse
from django.utils import timezone

from django_belay import batches, client, queues, schedules, workflows
from django_belay.contract.envelope import Opaque
from django_belay.contrib.health import health
from django_belay.contrib.prometheus import metrics
from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError, StorageError
from django_belay.models import Cron, Event, Job, Queue, RateWindow, Signal, Step
from django_belay.testing import drain
from django_belay.testing.clock import SimClock
from tests.admin.helpers import act, confirm
from tests.app import jobs
from tests.integration.poison import LONG_AGO, POISONS, execute, insert_job, insert_job_with_step
from tests.integration.storage.poison_rows_helpers import sweeper
from tests.integration.workers import StartWorker, eventually

pytestmark = [pytest.mark.django_db, pytest.mark.postgres, pytest.mark.release]

Plant = Callable[[], Any]


def plant_all() -> None:
    for plant in POISONS.values():
        with suppress(IntegrityError), transaction.atomic():  # Some rows have the same key.
            plant()


#: Runs a test with all rows together, and for a release with each row alone.
each_poison = pytest.mark.parametrize(
    "poison",
    [
        pytest.param(plant_all, id="all"),
        *(pytest.param(plant, id=name, marks=pytest.mark.release) for name, plant in POISONS.items()),
    ],
)


@pytest.fixture
def all_poisons() -> list[int]:
    """Insert all poison rows together, and return the job IDs except 0, which the client rejects."""
    plant_all()
    return list(Job.objects.exclude(pk=0).values_list("pk", flat=True))


@each_poison
def test_other_jobs_in_the_queue_finish(poison: Plant) -> None:
    before = jobs.echo.enqueue("before")
    poison()
    after = [jobs.echo.enqueue("after"), jobs.send_receipt.enqueue(1)]
    drain()
    assert before.result(timeout=0) == "before"
    assert [handle.refresh().state for handle in after] == ["succeeded", "succeeded"]


def plant_work_for_every_sweep() -> dict[int, str]:
    """Insert jobs that the sweeper must change, and return their expected states by ID."""
    expired = insert_job(state="running", attempt=1, lease_until=LONG_AGO, leased_by="n:1:1", workflow_id="s")
    parent = insert_job(state="awaiting", await_scope="", await_name="$children")
    insert_job(state="succeeded", parent_id=parent, finished_at=timezone.now())
    parked = insert_job(state="awaiting", await_scope="zz:last", await_name="zzz")
    execute("INSERT INTO belay_signals VALUES ('zz:last', 'zzz', '1', %s)", timezone.now())
    insert_job(state="succeeded", workflow_id="zzz", wf_name="a", finished_at=timezone.now())
    held = insert_job(state="held", workflow_id="zzz", wf_name="b", wf_deps=["a"])
    return {expired: "ready", parent: "ready", parked: "ready", held: "ready"}


@each_poison
def test_sweeper_completes_every_task(poison: Plant, caplog: pytest.LogCaptureFixture) -> None:
    poison()
    expected = plant_work_for_every_sweep()
    prunable = insert_job(state="succeeded", finished_at=LONG_AGO, attempt=1)
    execute("INSERT INTO belay_signals VALUES ('old', 'old', '1', %s)", LONG_AGO)
    # A bucket's two newest windows are kept, because they may still count.
    execute("INSERT INTO belay_rate VALUES ('old', 0, 1), ('old', 60, 1), ('old', 120, 1)")
    execute("INSERT INTO belay_x_nodes VALUES ('old', 'old', %s, %s, %s)", LONG_AGO, LONG_AGO, LONG_AGO)
    with caplog.at_level(logging.ERROR):
        sweeper().run_once()
        sweeper().run_once()
    assert [message for message in caplog.messages if not message.endswith("its state is now failed.")] == []
    states = dict(Job.objects.filter(pk__in=expected).values_list("pk", "state"))
    assert states == expected
    assert not Job.objects.filter(pk=prunable).exists()
    assert not Signal.objects.filter(scope="old").exists()
    assert not RateWindow.objects.filter(bucket="old", window_start=0).exists()
    assert [node.node for node in storage_for_client().storage.list_nodes() if node.node == "old"] == []


def test_running_job_without_a_lease_is_reclaimed() -> None:
    """No worker can hold such a job, because a claim always sets ``lease_until``."""
    handle = client.get(insert_job(state="running", attempt=1, lease_until=None, leased_by=None))
    last = client.get(insert_job(state="running", attempt=20, lease_until=None, leased_by="n:1:1"))
    sweeper().run_once()
    assert (handle.refresh().state, handle.job.attempt) == ("ready", 1)
    assert handle.job.errors[0]["error"] == "lease_expired"
    assert last.refresh().state == "failed"


@each_poison
def test_other_queues_and_schedules_work(poison: Plant, belay_clock: SimClock) -> None:
    poison()
    queues.put("good", limit=3)
    schedules.put("good", "* * * * *", jobs.summarise, input={"batch_id": "x"})
    assert "good" in [queue.name for queue in queues.list()]
    assert "good" in [schedule.name for schedule in schedules.list()]
    scheduler = schedules.make_scheduler(storage_for_client().storage)
    scheduler.tick()
    belay_clock.advance(timedelta(minutes=2))
    scheduler.tick()
    assert Job.objects.filter(cron_name="good").exists()


def test_models_read_every_row(all_poisons: list[int]) -> None:
    for model in (Job, Step, Event, Signal, RateWindow, Queue, Cron):
        rows = list(model.objects.all())
        assert rows
        assert [str(row) for row in rows]
        assert len(list(model.objects.values())) == len(rows)
    for row in Job.objects.all():
        assert row.spent_usd >= 0
        assert row.handle.id == row.pk
    assert {type(row.decoded_result) for row in Job.objects.all()} >= {Opaque, int}
    assert {type(step.decoded_value) for step in Step.objects.all()} >= {Opaque, int}
    for field in ("ready_at", "inserted_at", "finished_at", "lease_until"):
        assert Job.objects.aggregate(first=Min(field), last=Max(field))["last"]
        assert list(Job.objects.dates(field, "year"))
        assert list(Job.objects.datetimes(field, "day"))
    for queryset in (Job.objects.ready(), Job.objects.scheduled(), Job.objects.incomplete()):  # type: ignore[attr-defined]
        assert list(queryset)


@pytest.mark.release
def test_admin_shows_every_row(all_poisons: list[int], admin_client: Client) -> None:
    assert b"Storage" in admin_client.get(reverse("admin:belay_overview")).content
    listing = reverse("admin:belay_job_changelist")
    for query in ("", "?p=2", "?o=1", "?state__exact=running", "?q=belay_testapp.echo", "?all="):
        assert admin_client.get(listing + query).status_code == 200, query
    for job_id in (0, *all_poisons):
        for page in ("change", "tree"):
            assert admin_client.get(reverse(f"admin:belay_job_{page}", args=[job_id])).status_code == 200
    for workflow_id in Job.objects.exclude(workflow_id="").values_list("workflow_id", flat=True).distinct():
        if workflow_id is not None:
            page = reverse("admin:belay_job_workflow")
            assert admin_client.get(page, {"id": workflow_id}).status_code == 200
    for name, model in (("queue", Queue), ("cron", Cron)):
        assert admin_client.get(reverse(f"admin:belay_{name}_changelist")).status_code == 200
        for row in model.objects.exclude(pk=""):
            page = reverse(f"admin:belay_{name}_change", args=[row.pk])
            assert admin_client.get(page).status_code == 200


@pytest.mark.release
@pytest.mark.parametrize("has_indexes", [True, False])
def test_admin_lists_every_row_as_a_workflow(
    all_poisons: list[int], admin_client: Client, monkeypatch: pytest.MonkeyPatch, has_indexes: bool
) -> None:
    monkeypatch.setattr("django_belay.admin.workflow_list.query._has_indexes", lambda using: has_indexes)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE belay_jobs SET workflow_id = id WHERE workflow_id IS NULL")
    url = reverse("admin:belay_workflowlist_changelist")
    while url:
        page = admin_client.get(url)
        assert page.context["rows"]
        url = page.context["next_url"]


def test_admin_action_on_all_jobs_reaches_a_valid_job(all_poisons: list[int], admin_client: Client) -> None:
    valid = client.get(insert_job())
    confirm(admin_client, "cancel", act(admin_client, "cancel", query=""))
    assert valid.refresh().state == "cancelled"


@pytest.mark.parametrize("name", ["step costs overflow", "step costs underflow"])
def test_overview_ignores_the_costs_of_steps_that_no_worker_ran(name: str, admin_client: Client) -> None:
    POISONS[name]()
    response = admin_client.get(reverse("admin:belay_overview"))
    assert response.status_code == 200
    assert "9,223,372,036,854.78" not in response.text


def test_admin_truncates_long_error_and_dependency_lists(admin_client: Client) -> None:
    errors = json.dumps([{"error": f"boom-{number}.", "attempt": number} for number in range(1_000)])
    failed = insert_job(state="failed", errors=errors, finished_at=timezone.now())
    url = reverse("admin:belay_job_change", args=[failed])
    page = "".join(
        admin_client.get(url, {"row": "error:", "p": number}).content.decode() for number in (1, 2)
    )
    assert [f"boom-{number}." in page for number in (0, 1, 951, 952, 999)] == [True, False, False, True, True]
    assert "Errors omitted: 951" in page
    insert_job(state="held", workflow_id="w", wf_name="a", wf_deps=[f"gone-{n}." for n in range(2_000)])
    page = admin_client.get(reverse("admin:belay_job_workflow"), {"id": "w"}).content.decode()
    assert ("gone-999." in page, "gone-1000." in page) == (True, False)


def test_admin_truncates_long_strings(admin_client: Client) -> None:
    """Another SDK may store an error of any length, which could hang the browser."""
    text = "x" * 500_000
    errors = json.dumps([{"error": f"{text}\n{text}", "type": text, "traceback": text, "attempt": 1}])
    failed = insert_job(state="failed", errors=errors, finished_at=timezone.now())
    running = insert_job(
        state="running", leased_by=text, lease_until=timezone.now(), partition_key=text, wf_name=text
    )
    for job_id in (failed, running):
        page = admin_client.get(reverse("admin:belay_job_change", args=[job_id])).content.decode()
        assert "x" * 100 in page
        assert len(page) < 200_000


@pytest.mark.parametrize("name", ["fetch", "$odd:note"])
def test_job_page_does_not_expand_highly_compressed_steps(admin_client: Client, name: str) -> None:
    """A few kilobytes can expand to a million terms, which would make the page very slow."""
    term = b"l" + (99_999).to_bytes(4, "big") + b"j" * 100_000
    packed = b"\x83P" + len(term).to_bytes(4, "big") + zlib.compress(term)
    page = reverse("admin:belay_job_change", args=[insert_job_with_step(name, packed)])
    html = admin_client.get(page).content.decode()
    assert "[[], []" not in html
    [full_value_url] = re.findall(r'href="([^"]*of=step[^"]*)"', html)
    assert admin_client.get(unescape(full_value_url)).content.decode().count("[]") == 99_999


@pytest.mark.parametrize("view", [metrics, health])
def test_monitoring_views_respond(all_poisons: list[int], view: Callable[..., HttpResponse]) -> None:
    request = RequestFactory().get("/", headers={"Authorization": "Bearer s3cret"})
    assert b"working" in view(request, token="s3cret").content


@pytest.mark.release
@pytest.mark.parametrize("format_", ["text", "json", "jsonl"])
def test_reporting_commands_show_every_row(all_poisons: list[int], format_: str) -> None:
    reports = [
        ["belay_jobs", "list", "--limit", "1000"],
        ["belay_jobs", "list", "--state", "running"],
        ["belay_stats"],
        ["belay_queue", "list"],
        ["belay_cron", "list"],
        ["belay_signal", "list", "odd"],
        ["belay_signal", "list", "job:99999999999999999999"],
        *(["belay_jobs", "show", str(job_id)] for job_id in all_poisons),
    ]
    for arguments in reports:
        printed = command(*arguments, "--format", format_)
        assert "\x1b" not in printed
        if format_ == "json":
            json.loads(printed)
    with pytest.raises(CommandError, match="Mars/Olympus"):
        command("belay_cron", "next", "odd-own", "--format", format_)


#: Each belay_jobs action, a state that it applies to, and lookups that match a job that it has changed.
CHANGES = [
    (["freeze"], "ready", {"state": "paused"}),
    (["unfreeze"], "paused", {"state": "ready"}),
    (["reschedule", "--at", "2100-06-01"], "ready", {"ready_at__year": 2100}),
    (["move", "--to-priority", "3"], "ready", {"priority": 3}),
    (["retry"], "failed", {"state": "ready"}),
    (["cancel", "--tree"], "ready", {"state": "cancelled"}),
    (["dismiss"], "failed", {"errors__0__dismissed": True}),
    (["erase"], "failed", {"input__value__isnull": True}),
]
each_change = pytest.mark.parametrize(
    ("action", "state", "changed"), CHANGES, ids=[change[0][0] for change in CHANGES]
)


@each_change
def test_change_by_id_reports_every_job(
    all_poisons: list[int], action: list[str], state: str, changed: dict[str, Any]
) -> None:
    valid = insert_job(state=state)
    assert not Job.objects.filter(pk=valid, **changed).exists()
    ids = [*all_poisons, valid]
    results = json.loads(command("belay_jobs", *action, *map(str, ids), "--format", "json"))["jobs"]
    assert sorted(result["id"] for result in results) == sorted(ids)
    for result in results:
        assert (result["what"] == "skipped") == bool(result["reason"]), result
    assert [result["what"] for result in results if result["id"] == valid] == ["done"]
    assert Job.objects.filter(pk=valid, **changed).exists()


@each_change
def test_change_by_filter_reaches_a_valid_job(
    all_poisons: list[int], action: list[str], state: str, changed: dict[str, Any]
) -> None:
    valid = insert_job(state=state)
    results = json.loads(command("belay_jobs", *action, "--since", "2000-01-01", "--format", "json"))["jobs"]
    assert len(results) > 3
    assert Job.objects.filter(pk=valid, **changed).exists()


@pytest.mark.release
def test_other_commands_handle_every_row(all_poisons: list[int]) -> None:
    for job_id in all_poisons:
        for arguments in (["belay_replay", str(job_id)], ["belay_steer", str(job_id), '"on"'],
                          ["belay_signal", "send", str(job_id), "go", "1"]):  # fmt: skip
            with allow_rejection():
                command(*arguments)
    assert {signal.name for signal in client.signals(max(all_poisons))} == {"$steer", "go"}
    for name in Queue.objects.values_list("pk", flat=True):
        for action in ("pause", "resume", "delete"):
            with allow_rejection():
                command("belay_queue", action, name)
    assert not Queue.objects.exclude(pk="").exists()
    for name in Cron.objects.values_list("pk", flat=True):
        for action in ("next", "pause", "resume", "run", "delete"):
            with allow_rejection():
                command("belay_cron", action, name)
    assert not Cron.objects.exclude(pk="").exists()
    command("belay_sweeper")


def command(*arguments: str) -> str:
    """Run a management command and return its output."""
    out = StringIO()
    call_command(*arguments, stdout=out)
    return out.getvalue()


@contextmanager
def allow_rejection() -> Iterator[None]:
    """Ignore the errors with which a call or command rejects a row, but not a failed query."""
    try:
        yield
    except (BelayError, CommandError, SystemExit) as error:
        if isinstance(error, StorageError) or isinstance(error.__cause__, StorageError):
            raise


@pytest.mark.release
def test_handle_methods_handle_every_row(all_poisons: list[int]) -> None:
    calls: list[Callable[[Any], Any]] = [
        repr,
        lambda job: job.refresh(),
        lambda job: job.result(timeout=0),
        lambda job: job.steps(),
        lambda job: job.events(),
        lambda job: job.signals(),
        lambda job: job.signal("go", 1),
        lambda job: job.clear_signal("go"),
        lambda job: job.steer("on"),
        lambda job: client.replay(job.id),
        lambda job: workflows.get(job.job.workflow_id or "none").status(),
        lambda job: workflows.get(job.job.workflow_id or "none").retry_failed(),
        lambda job: batches.get(job.job.workflow_id or "none").progress(),
        lambda job: job.reschedule(timezone.now()),
        lambda job: job.move(priority=1),
        lambda job: job.freeze(),
        lambda job: job.unfreeze(),
        lambda job: job.cancel("no more", tree=True),
        lambda job: job.retry(),
        lambda job: job.erase_payload(),
    ]
    valid = insert_job()
    for job_id in (0, *all_poisons, valid):
        for call in calls:
            with allow_rejection():
                call(client.get(job_id))
    assert Job.objects.values_list("state", "priority").get(pk=valid) == ("ready", 1)


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_worker_finishes_valid_jobs_among_poison_rows(
    start_worker: StartWorker, request: pytest.FixtureRequest
) -> None:
    before = [jobs.echo.enqueue(number) for number in range(5)]
    request.getfixturevalue("all_poisons")
    after = [jobs.echo.enqueue(number) for number in range(5)]
    schedules.put("good", "* * * * *", jobs.plain, input={"number": 1})
    schedules.run_now("good")
    expected = plant_work_for_every_sweep()
    worker = start_worker(QUEUES={"default": 10})
    good = [handle.id for handle in (*before, *after)]
    eventually(
        lambda: not Job.objects.filter(pk__in=[*good, *expected]).exclude(state="succeeded").exists(),
        what=lambda: worker.log[-3000:],
    )
    assert "The sweeper could not" not in worker.log
    worker.terminate()
    assert worker.wait() == 0, worker.log[-3000:]
