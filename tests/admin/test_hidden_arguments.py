"""No page shows an argument to a viewer, or a sensitive one to anyone."""

from __future__ import annotations

import json
from dataclasses import dataclass
from types import SimpleNamespace
from urllib.parse import urlencode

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
from tests.admin.changelist_helpers import insert
from tests.admin.detail_helpers import read
from tests.admin.helpers import act, page_text, run_action, user_with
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
    register_task("hidden.task", sensitive_variables("card")(pay))
    assert mask_input("hidden.task", input) == expected


SECRET = "4242 secret"


def register_task(kind, function):
    def run_task(args=(), kwargs=None):
        pass

    run_task.task = SimpleNamespace(func=function, takes_context=False)
    registry.register(JobDefinition(kind=kind, function=run_task, codec=TaskCodec.for_function(run_task)))


@pytest.fixture
def secrets(monkeypatch):
    """The nickname of each job, by ID. All have ``SECRET``, and all but one hide it."""
    hide_card = sensitive_variables("card")(pay)
    job(kind="hidden.card", aliases=["hidden.old"])(hide_card)
    job(kind="hidden.all")(sensitive_variables()(pay))
    job(kind="hidden.rest")(sensitive_variables("details")(pay))
    job(kind="hidden.extra")(sensitive_variables("note")(pay))
    job(kind="hidden.chunk", chunk=Chunk())(sensitive_variables("payments")(pay_all))
    job(kind="hidden.none")(pay)
    register_task("hidden.task", hide_card)
    monkeypatch.setattr(registry, "adopt_task", lambda kind: register_task(kind, hide_card))
    card, note = {"card": SECRET, "amount": 57}, {"card": "public", "amount": 57, "note": SECRET}
    keys = {"partition_key": SECRET, "meta": {"$next": {"key": SECRET}, "tenant": 7}}
    rows = {
        "card": {
            "kind": "hidden.card",
            "input": card,
            "unique_key": "key-4242",
            "unique_mode": "always",
            **keys,
        },
        "nested": {"kind": "hidden.card", "input": {"card": {"number": SECRET}, "amount": [True, 2**64 - 1]}},
        "alias": {"kind": "hidden.old", "input": card},
        "cleanup": {"kind": "$cleanup:hidden.card", "input": card},
        "all": {"kind": "hidden.all", "input": card},
        "rest": {"kind": "hidden.rest", "input": note},
        "extra": {"kind": "hidden.extra", "input": note},
        "chunk": {"kind": "hidden.chunk", "input": card},
        "args": {"kind": "hidden.task", "input": {"args": [SECRET, 57], "kwargs": {}}},
        "kwargs": {"kind": "hidden.task", "input": {"args": [], "kwargs": card, "card": SECRET}},
        "message": {"kind": "hidden.task", "input": {"args": SECRET, "kwargs": SECRET, "message": card}},
        "adopted": {"kind": "other.backend", "input": {"args": [SECRET], "kwargs": {}}},
        "shown": {"kind": "hidden.none", "input": card, **keys},
    }
    names = dict(zip(insert(*rows.values()), rows, strict=True))
    wait_for_index()
    return names


#: Each search, and the jobs that it finds.
SEARCHES = {
    "secret": "shown",
    "4242": "shown",
    "key-4242": "",
    f'card="{SECRET}"': "shown",
    f'$next.key="{SECRET}"': "shown",
    **{
        f'{name}="{SECRET}"': ""
        for name in ("note", "card.number", "args", "args.0", "args.-2", "kwargs.card")
    },
    f'args=["{SECRET}", 57]': "",
    f'message.card="{SECRET}"': "",
    "57": "card alias cleanup rest extra args kwargs shown",
    '"amount": 57': "card alias cleanup rest extra kwargs shown",
    "amount=57": "card alias cleanup rest extra shown",
    'card="***", amount=57': "card alias cleanup",
    'other="***"': "",
    "args.1=57": "args",
    "kwargs.amount=57": "kwargs",
    f"true {2**64 - 1} amount.0=true": "nested",
    "null": "",
    "PUBLIC": "rest extra",
    "tenant=7": "card shown",
}


def list_in_admin(user, query):
    return [
        one.pk for one in user.get(reverse("admin:belay_job_changelist"), query).context["cl"].result_list
    ]


@pytest.mark.parametrize("interface", ["command", pytest.param("admin", marks=pytest.mark.release)])
def test_search_matches_only_what_is_shown(secrets, admin_client, interface):
    def search(text):
        if interface == "admin":
            return list_in_admin(admin_client, {"q": text})
        listed = json.loads(command("belay_jobs", "list", "--search", text, "--format", "json"))
        return [one["id"] for one in listed["jobs"]]

    found = {text: {secrets[pk] for pk in search(text)} for text in SEARCHES}
    assert found == {text: set(names.split()) for text, names in SEARCHES.items()}


@pytest.mark.release
def test_lookup_in_the_url_matches_no_job_that_hides_an_argument(secrets, admin_client):
    for query in (
        {"input__icontains": "secret"},
        {"input__card__startswith": "4242"},
        {"meta__icontains": "secret"},
        {"partition_key__startswith": "4242"},
    ):
        assert [secrets[pk] for pk in list_in_admin(admin_client, query)] == ["shown"], query
        assert "Cancel 1 job " in page_text(act(admin_client, "cancel", query=urlencode(query)))
    assert list_in_admin(admin_client, {"unique_key__startswith": "key-4"}) == []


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
