"""Running a job by hand."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType
from uuid import UUID

import pydantic
import pytest
from django.contrib.admin.models import LogEntry
from django.db import models
from django.test import Client

from django_belay import Chunk, client, conf, job
from django_belay.contract.encryption import is_encrypted
from django_belay.registry import registry
from django_belay.testing import drain
from tests.admin.helpers import page_text, user_with
from tests.app import tasks
from tests.project_kind import ADMIN, project_time

pytestmark = pytest.mark.django_db

URL = f"{ADMIN}belay/job/add/"
OrderId = NewType("OrderId", int)
received: list[Any] = []


class Size(models.IntegerChoices):
    SMALL = 1, "Small parcel"
    LARGE = 2, "Large parcel"


class Corner(enum.Enum):
    TOP = (0, 1)


@dataclass
class Line:
    sku: str
    count: int = 1


class Page(pydantic.BaseModel):
    url: str
    depth: int = pydantic.Field(1, le=3)


@job(kind="manual.typed")
def typed(
    ctx: Any,
    queue: str,
    order: Annotated[OrderId, "An order"],
    ratio: float,
    amount: Decimal,
    urgent: bool,
    day: date,
    at: datetime,
    clock: time,
    wait: timedelta,
    key: UUID,
    size: Size,
    corner: Corner,
    mode: Literal["1", 1],
    lines: list[Line],
    note: str | None,
) -> None:
    """Ship <b>parcels</b>.

    Ask the warehouse first.
    """
    received.append({name: value for name, value in locals().items() if name != "ctx"})


@job(kind="manual.defaults")
def defaults(
    limit: int | None = 5,
    prefix: str = "Re:",
    dry_run: bool = True,
    since: date | None = None,
    tags: tuple[str, ...] = ("a",),
    api_key: str = "s3cret",
    url: str = "https://ann:s3cret@example.com",
    **extra: int,
) -> None:
    pass


@job(kind="manual.secret", encrypted=True)
def secret(password: str) -> None:
    received.append(password)


@job(kind="manual.unique", unique=True)
def unique() -> None:
    pass


@job(kind="manual.debounced", debounce=60)
def debounced() -> None:
    pass


@job(kind="manual.continues")
def continues(ctx: Any, again: bool = True) -> None:
    if again:
        ctx.continue_as_new(again=False)


@job(kind="manual.lines", queue="manual-lines", chunk=Chunk(gather=0))
def lines(items: list[Line]) -> None:
    received.extend(items)


@job(kind="manual.pages", queue="manual-pages", chunk=Chunk(gather=0))
def pages(items: list[Page]) -> None:
    received.extend(items)


#: What is typed for each argument of ``typed``, and what the job receives.
VALUES = {
    "queue": (" Jane ", "Jane"),
    "order": ("4711", 4711),
    "ratio": ("0.5", 0.5),
    "amount": ("9.90", Decimal("9.90")),
    "urgent": ("false", False),
    "day": ("2026-05-01", date(2026, 5, 1)),
    "at": ("2026-05-01 14:30Z", project_time(datetime(2026, 5, 1, 14, 30, tzinfo=UTC))),
    "clock": ("14:30", time(14, 30)),
    "wait": ("5m", timedelta(minutes=5)),
    "key": (str(UUID(int=7)), UUID(int=7)),
    "size": ("2", Size.LARGE),
    "corner": ('"TOP"', Corner.TOP),
    "mode": ('"1"', "1"),
    "lines": ('[{"sku": "a"}]', [Line("a")]),
    "note": ("", None),
}
TYPED = {name: text for name, (text, _value) in VALUES.items()}


@pytest.fixture(autouse=True)
def clear_received() -> None:
    received.clear()


def fill(user: Client, kind: str, arguments: dict[str, str] | None = None, **options: str) -> dict[str, str]:
    """Load a job's form, and return the data that a browser would submit after these changes."""
    context = user.get(URL, {"kind": f"manual.{kind}"}).context
    data = {
        field.html_name: str(field.value() or "")
        for name in ("arguments", "options")
        for field in context[name]
    }
    return data | {f"input-{name}": text for name, text in (arguments or {}).items()} | options


def post(user: Client, kind: str, data: dict[str, str]) -> Any:
    return user.post(f"{URL}?kind=manual.{kind}", data, follow=True)


def submit(user: Client, kind: str, arguments: dict[str, str] | None = None, **options: str) -> Any:
    return post(user, kind, fill(user, kind, arguments, **options))


def test_job_receives_typed_arguments(admin_client: Client) -> None:
    text = page_text(admin_client.get(URL, {"kind": "manual.typed"}))
    assert "Ship &lt;b&gt;parcels&lt;/b&gt;. Ask the warehouse first." in text
    assert "Large parcel" in text
    page = submit(admin_client, "typed", TYPED)
    [row] = client.list_jobs()
    assert page.redirect_chain == [(f"{ADMIN}belay/job/{row.id}/change/", 302)]
    drain()
    assert repr(received) == repr([{name: value for name, (_text, value) in VALUES.items()}])
    entry = LogEntry.objects.get()
    assert (entry.user.username, entry.object_id) == ("admin", str(row.id))
    assert "manual.typed" in entry.object_repr
    assert entry.change_message == "Enqueued by hand."


def test_errors_appear_on_their_fields_and_keep_the_text(admin_client: Client) -> None:
    page = submit(admin_client, "typed", dict.fromkeys(TYPED, "[{}]") | {"queue": " "}, run_after="soon")
    errors = page.context["arguments"].errors
    assert errors.keys() == TYPED.keys() - {"note"}
    assert errors["lines"][0].startswith("lines[0]: missing sku")
    assert list(page.context["options"].errors) == ["run_after"]
    assert 'name="input-order" value="[{}]"' in page.content.decode()
    page = submit(admin_client, "typed", TYPED | {"note": "a\0b"})
    assert list(page.context["arguments"].errors) == ["note"]
    assert client.list_jobs() == []
    assert not LogEntry.objects.exists()


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("arguments", "input"),
    [
        ({}, {}),
        ({"limit": "", "prefix": "", "dry_run": "", "tags": ""}, {"limit": None, "prefix": ""}),
        ({"dry_run": "false", "tags": "[]", "**": '{"x": 1}'}, {"dry_run": False, "tags": [], "x": 1}),
    ],
)
def test_unchanged_defaults_are_not_stored(admin_client: Client, arguments: Any, input: Any) -> None:
    submit(admin_client, "defaults", arguments)
    assert [row.job.input for row in client.list_jobs()] == [input]


@pytest.mark.parametrize("extra", ["[]", '{"limit": 1}', '{"x": "y"}', "{"])
def test_other_arguments_are_validated(admin_client: Client, extra: str) -> None:
    assert submit(admin_client, "defaults", {"**": extra}).context["arguments"].errors


def test_secrets_are_not_shown_or_stored_in_plain_text(admin_client: Client) -> None:
    assert b"s3cret" not in admin_client.get(URL, {"kind": "manual.defaults"}).content
    assert b'type="password"' in admin_client.get(URL, {"kind": "manual.secret"}).content
    response = admin_client.post(
        f"{URL}?kind=manual.secret", fill(admin_client, "secret", {"password": " hunter2"})
    )
    assert response.wsgi_request.sensitive_post_parameters == "__ALL__"
    [row] = client.list_jobs()
    assert is_encrypted(row.job.input)
    assert "hunter2" not in f"{row.job}{list(LogEntry.objects.values())}{dict(admin_client.session)}"
    drain()
    assert received == [" hunter2"]


def test_queue_and_start_time(admin_client: Client, belay_clock: Any) -> None:
    job(kind="manual.mail", queue="manual-mail")(unique.definition.function)
    try:
        submit(admin_client, "unique", queue="manual-mail", run_after="2h")
    finally:
        del registry._by_kind["manual.mail"]
    [row] = client.list_jobs()
    assert (row.job.queue, row.job.ready_at) == ("manual-mail", conf.clock().now() + timedelta(hours=2))
    assert submit(admin_client, "unique", queue="typo").context["options"].errors


@pytest.mark.first_case
@pytest.mark.parametrize("kind", ["defaults", "unique", "debounced"])
def test_repeated_submission_enqueues_one_job(admin_client: Client, kind: str) -> None:
    data = fill(admin_client, kind)
    post(admin_client, kind, data)
    drain(with_scheduled=True)
    assert "This form was already submitted." in page_text(post(admin_client, kind, data))
    assert len(client.list_jobs()) == LogEntry.objects.count() == 1
    submit(admin_client, kind)
    assert len(client.list_jobs()) == 2


def test_simultaneous_submissions_enqueue_one_job(admin_client: Client, admin_user: Any) -> None:
    data, unaware = fill(admin_client, "defaults"), Client()  # Its session lacks the first submission.
    unaware.force_login(admin_user)
    post(admin_client, "defaults", data)
    assert "This form was already submitted." in page_text(post(unaware, "defaults", data))
    assert len(client.list_jobs()) == LogEntry.objects.count() == 1
    post(admin_client, "defaults", data | {"input-limit": "6"})
    assert len(client.list_jobs()) == 2


@pytest.mark.parametrize(
    ("kind", "text"), [("unique", "has the same unique key"), ("debounced", "was merged")]
)
def test_existing_job_is_reported(admin_client: Client, kind: str, text: str) -> None:
    job_id = client.enqueue_job(f"manual.{kind}").id
    page = submit(admin_client, kind)
    assert text in page_text(page)
    assert page.redirect_chain == [(f"{ADMIN}belay/job/{job_id}/change/", 302)]
    assert LogEntry.objects.exists() == (kind == "debounced")


def test_job_can_continue_as_new(admin_client: Client) -> None:
    submit(admin_client, "continues")
    drain()
    assert [row.state for row in client.list_jobs()] == ["succeeded", "succeeded"]


def test_chunk_jobs_take_the_fields_of_one_item(admin_client: Client) -> None:
    submit(admin_client, "lines", {"sku": "a", "count": "2"})
    assert list(submit(admin_client, "pages", {"url": "/", "depth": "9"}).context["arguments"].errors) == [
        "depth"
    ]
    submit(admin_client, "pages", {"url": "/"})
    drain()
    assert received == [Line("a", 2), Page(url="/")]


def test_kinds_are_searched_by_name_and_description(admin_client: Client) -> None:
    text = page_text(admin_client.get(URL, {"q": "MANUAL parcels "}))
    assert "manual.typed Ship &lt;b&gt;parcels&lt;/b&gt;." in text
    assert "manual.unique" not in text
    assert "Celery tasks and Django tasks are not listed." in text


def test_only_registered_job_functions_can_be_run(admin_client: Client) -> None:
    task = next(item.kind for item in registry if item.kind.startswith(tasks.__name__))
    for kind in (task, "$cleanup:manual.unique", "os.system", "\0"):
        page = admin_client.post(f"{URL}?kind={kind}", {"token": "1"})
        assert "is not a job that can be run here" in page_text(page)
    assert client.list_jobs() == []


@pytest.mark.parametrize("missing", ["", "view_job", "enqueue_job"])
def test_permissions(missing: str) -> None:
    user = user_with(*{"view_job", "enqueue_job", "add_job", "retry_job"} - {missing})
    assert user.get(URL).status_code == (403 if missing else 200)
    post(user, "unique", {"token": "1"})
    assert len(client.list_jobs()) == (not missing)
