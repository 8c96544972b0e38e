"""No page shows an argument to a viewer, or a sensitive one to anyone."""

from __future__ import annotations

import json
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from django.contrib import admin
from django.test import RequestFactory
from django.urls import reverse
from django.views.decorators.debug import sensitive_variables

from django_belay import Debounce, Workflow, approvals, client, job, queues, schedules, step
from django_belay._api.privacy import mask_exceptions, mask_input
from django_belay.contrib.health import health
from django_belay.inputs.tasks import TaskCodec
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.registry import Chunk, JobDefinition, registry
from django_belay.testing import drain
from tests.admin.detail_helpers import read
from tests.admin.helpers import act, run_action, user_with
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.commands.jobs_helpers import command

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

MARKER = "jane-the-marker"


class MarkerError(Exception):
    pass


@step
def release(email: str) -> None:
    pass


@step(undo=release)
def reserve(email: str) -> None:
    pass


def plant(decorate, *, with_outputs):
    """Create a job of each sort whose keys and scope have an argument, as do its outputs if they are wanted."""

    def key(email, then):
        return f"{then}-{email}"

    def work(ctx, email: str, then: str):
        output = email if with_outputs else "nothing"
        ctx.step("read", lambda: output)
        ctx.emit(output)
        ctx.log.info(output)
        if then == "freeze":
            reserve(email)
        if then in ("freeze", "fail"):
            raise (MarkerError if with_outputs else ValueError)(output)
        if then == "ask":
            approvals.request(output)
        if then == "wait":
            ctx.wait_signal("paid", scope=f"order-{email}")
        return output

    work = decorate(work)
    keyed = job(kind="hidden.keyed", unique=key, partition_key=key, max_attempts=1)(work)
    serial = job(kind="hidden.serial", serial=lambda email: email)(work)
    debounced = job(kind="hidden.debounced", debounce=Debounce(600, key=key))(work)
    ids = {then: keyed.enqueue(MARKER, then).id for then in ("succeed", "fail", "freeze", "ask", "wait")}
    ids |= {then: serial.enqueue(MARKER, "wait").id for then in ("first", "second")}
    debounced.enqueue(MARKER, "succeed")
    flow = Workflow()
    flow.add("member", serial.using(serial=None), "another-" + MARKER, "wait")
    flow.enqueue()
    drain()
    client.signal(f"order-{MARKER}", "shipped", "x" * 10_000)
    queues.put("keyed", partition=("input", "email"), global_limit=1)
    keyed.using(queue="keyed", run_after=600).enqueue(MARKER, "later")
    options = {"timezone": "UTC", "unique": MARKER, "partition_key": MARKER}
    schedules.put("nightly", "@daily", "hidden.keyed", input={"email": MARKER, "then": "succeed"}, **options)
    wait_for_index()
    return ids


def open_pages(user):
    """Return the text of every page, by its URL. Those that the user may not open are omitted."""
    urls = [reverse("admin:index"), reverse("admin:belay_overview")]
    models = [model._meta.model_name for model in admin.site._registry if model._meta.app_label == "belay"]
    urls += [reverse(f"admin:belay_{name}_changelist") for name in models]
    urls += [reverse("admin:belay_cron_change", args=["nightly"])]
    urls += [reverse("admin:belay_queue_change", args=["keyed"])]
    pages = {}
    for pk, workflow in Job.objects.values_list("pk", "workflow_id"):
        urls += [reverse(f"admin:belay_job_{page}", args=[pk]) for page in ("change", "history", "tree")]
        urls += [reverse("admin:belay_job_value", args=[pk]) + "?of=input"]
        urls += [reverse("admin:belay_job_workflow") + f"?id={workflow}"] if workflow else []
        pages |= {f"{name} {pk}": act(user, name, ids=[pk]) for name in ("fork", "cancel")}
    pages |= {url: user.get(url) for url in urls}
    return {url: page.content.decode() for url, page in pages.items() if page.status_code == 200}


def find(pages, *texts):
    return [url for url, page in pages.items() if any(text in page for text in texts)]


@pytest.mark.release
def test_viewer_sees_no_argument(admin_client):
    ids = plant(lambda function: function, with_outputs=True)
    user = user_with("view_job", "view_queue", "view_cron", "change_cron", "fork_job", "cancel_job")
    pages = open_pages(user)
    assert len(pages) > 50
    assert find(pages, MARKER, "MarkerError") == []
    assert find(pages, "Signal scope")

    request = RequestFactory().get("/", headers={"Authorization": "Bearer token"})
    problems = " ".join(json.loads(health(request, token="token").content)["problems"])
    assert "It raised an error." in problems

    assert f"Unique key wait-{MARKER}" in read(admin_client, ids["wait"])
    assert f"Signal scope: order-{MARKER}" in read(admin_client, ids["wait"])
    assert "It raised MarkerError." in read(admin_client, ids["freeze"])
    assert b"It raised MarkerError." in admin_client.get(reverse("admin:belay_overview")).content

    url = reverse("admin:belay_job_changelist")
    for query in (
        {"unique_key__startswith": "wait-jane"},
        {"unique_key": f"wait-{MARKER}"},
        {"partition_key__contains": "jane"},
        {"await_scope": f"order-{MARKER}"},
        {"await_scope__gt": "job:1"},
        {"q": f"wait-{MARKER}"},
    ):
        assert admin_client.get(url, query).context["cl"].result_list
        response = user.get(url, query)
        assert response.status_code == 400 or not response.context["cl"].result_list, query
    frozen = {"await_scope": client.get(ids["freeze"]).job.await_scope}
    assert [one.pk for one in user.get(url, frozen).context["cl"].result_list] == [ids["freeze"]]


@pytest.mark.release
def test_nobody_sees_a_sensitive_argument(admin_client):
    ids = plant(sensitive_variables("email"), with_outputs=False)
    pages = open_pages(admin_client)
    pages["list"] = command("belay_jobs", "list", "--format", "json")
    for pk in ids.values():
        pages |= {
            f"show {pk} {one}": command("belay_jobs", "show", str(pk), "--format", one)
            for one in ("text", "json")
        }
    assert find(pages, MARKER) == []
    shown = read(admin_client, ids["wait"])
    assert '"email": "***"' in shown
    assert '"then": "wait"' in shown

    value = reverse("admin:belay_job_value", args=[ids["wait"]])
    assert admin_client.get(value, {"of": "signal", "name": "%2A%2A%2A shipped"}).content == b"x" * 10_000
    value = reverse("admin:belay_job_value", args=[ids["freeze"]])
    for record in client.get_steps(ids["freeze"]):
        assert MARKER.encode() not in admin_client.get(value, {"of": "step", "name": record.name}).content

    run_action(admin_client, "fork", ids["succeed"], step="read")
    [fork] = client.list_jobs(limit=1)
    assert fork.job.input == {"email": MARKER, "then": "succeed"}
    assert fork.id != ids["succeed"]


@pytest.mark.release
@pytest.mark.parametrize("is_sensitive", [False, True])
def test_schedule_form_keeps_what_it_hides(admin_client, is_sensitive):
    def work(email: str):
        pass

    job(kind="hidden.work")(sensitive_variables("email")(work) if is_sensitive else work)
    options = {"timezone": "UTC", "unique": MARKER, "partition_key": MARKER}
    schedules.put("nightly", "@daily", "hidden.work", input={"email": MARKER}, **options)
    before = schedules.get("nightly")
    user = admin_client if is_sensitive else user_with("view_cron", "change_cron")
    url = reverse("admin:belay_cron_change", args=["nightly"])
    page = user.get(url)
    assert MARKER not in page.content.decode()
    data = {field.name: field.value() or "" for field in page.context["form"]} | {"expression": "@hourly"}
    user.post(url, data | {"seen": user.post(url, data).context["seen"]})
    after = schedules.get("nightly")
    assert (after.expression, after.input, after.options) == ("@hourly", {"email": MARKER}, before.options)


def pay(card, amount=0, **details):
    pass


async def apay(card, amount=0, **details):
    pass


@dataclass
class Payment:
    card: str
    amount: int
    note: str


def pay_all(payments: list[Payment]):
    pass


@pytest.mark.parametrize(
    ("function", "names", "masked"),
    [
        (pay, ["card"], {"card"}),
        (pay, [], {"card", "amount", "note"}),
        (pay, ["details"], {"note"}),
        (pay, ["note", "local"], {"note"}),
        (apay, ["amount"], {"amount"}),
        (pay_all, ["payments"], {"card", "amount", "note"}),
        (pay_all, ["card"], {"card"}),
    ],
)
def test_arguments_are_masked_before_any_call(function, names, masked):
    options = {"chunk": Chunk()} if function is pay_all else {}
    job(kind="hidden.pay", **options)(sensitive_variables(*names)(function))
    input = {"card": "4242", "amount": 5, "note": "hello"}
    assert mask_input("hidden.pay", input) == input | dict.fromkeys(masked, "***")


@pytest.mark.parametrize(
    ("input", "expected"),
    [
        ({"args": ["4242", 5], "kwargs": {}}, {"args": ["***", 5], "kwargs": {}}),
        (
            {"args": [], "kwargs": {"card": "4242", "amount": 5}, "card": "4242"},
            {"args": [], "kwargs": {"card": "***", "amount": 5}, "card": "***"},
        ),
        (
            {"args": "('4242',)", "kwargs": "{}", "message": {"body": "4242"}},
            {"args": "***", "kwargs": "***", "message": "***"},
        ),
    ],
)
def test_task_arguments_are_masked(input, expected):
    def run_task(args=(), kwargs=None):
        pass

    run_task.task = SimpleNamespace(func=sensitive_variables("card")(pay), takes_context=False)
    registry.register(
        JobDefinition(kind="hidden.task", function=run_task, codec=TaskCodec.for_function(run_task))
    )
    assert mask_input("hidden.task", input) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Step 'ship' raised gaierror.", "Step 'ship' raised an error."),
        ("It raised KeyError without reaching 'do#1'.", "It raised an error without reaching 'do#1'."),
        ("A child job failed with CardDeclined.", "A child job failed with an error."),
        ("A child job failed with an expired lease.", None),
        ("It belongs in the child job that raised it.", None),
    ],
)
def test_exception_classes_are_masked(text, expected):
    assert mask_exceptions(text, with_payloads=False) == (expected or text)
