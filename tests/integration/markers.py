"""Store a marker in every place that a job can write, and search a dump of the storage for the markers.

Each place has its own marker, so a result says which places leak::

    with override_belay(**SETTINGS), simulated_time():
        store_markers(encrypted=True)
        find_markers()  # {"meta": {"belay_jobs.meta"}, "unique-key": {"belay_jobs.unique_key"}, ...}

The jobs get no marker from their arguments, and every one that the test enqueues has the tag ``customer=7``.
"""

from __future__ import annotations

import base64
import logging
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django import forms
from django.db import connections, transaction

from django_belay import JobHandle, Unique, Workflow, approvals, client, job, step
from django_belay.exceptions import Cancel, JobError
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.testing import drain

SETTINGS: dict[str, Any] = {
    "TAGS": ["customer"],
    "JOB_LOGS": True,
    "RATES": {"markers": {"allowed": 100, "period": "1d", "per_key": True}},
}
#: The places that have been marked since ``store_markers()`` began.
marked: set[str] = set()

_MARKER = re.compile(rb"MARK-([a-z-]+)-KRAM")
_BASE64 = re.compile(rb"[A-Za-z0-9+/]{16,}")
logger = logging.getLogger("shop.jobs")


def mark(place: str) -> str:
    """Return the marker of a place. It is built here, because a traceback has the source of its lines."""
    marked.add(place)
    return f"MARK-{place}-KRAM"


def dump() -> Iterator[tuple[str, bytes]]:
    """Yield the column and the bytes of every value in this app's tables, the journal's index and its outbox."""
    wait_for_index()
    for database in map(connections.__getitem__, {"default", Job.objects.db}):
        with database.cursor() as cursor:
            for table in database.introspection.table_names(cursor):
                if not table.startswith("belay_"):
                    continue
                cursor.execute(f"SELECT * FROM {table}")
                columns = [f"{table}.{column[0]}" for column in cursor.description]
                for row in cursor.fetchall():
                    for column, one in zip(columns, row, strict=True):
                        yield column, bytes(one) if isinstance(one, bytes | memoryview) else str(one).encode()


def _iter_forms(data: bytes) -> Iterator[bytes]:
    """Yield a value, and whatever it has in base64."""
    yield data
    for text in _BASE64.findall(data):
        yield from _iter_forms(base64.b64decode(text[: len(text) - (len(text) % 4 == 1)] + b"=="))


def find_text(text: str) -> set[str]:
    """Return the columns in which a text can be read without a key."""
    return {column for column, data in dump() if any(text.encode() in form for form in _iter_forms(data))}


def find_markers() -> dict[str, set[str]]:
    """Return, for each place whose marker can be read without a key, the columns that have it."""
    found = defaultdict[str, set[str]](set)
    for column, data in dump():
        for form in _iter_forms(data):
            for place in _MARKER.findall(form):
                found[place.decode()].add(column)
    return dict(found)


class NoteForm(forms.Form):
    note = forms.CharField()


@step
def release(text: str) -> str:
    return mark("undo-value")


@step(undo=release)
def reserve(text: str) -> str:
    return mark("undone-value")


@step
def load() -> str:
    return mark("step-value")


@step
def append(items: list[str]) -> None:
    items.append(mark("changed-argument"))


@step(atomic=True)
def save() -> str:
    return mark("atomic-step-value")


@step(max_attempts=2)
def parse() -> None:
    raise ValueError(mark("step-error"))


@step(rate="markers", rate_key="key")
def limited(key: str) -> None: ...


@job(kind="markers.echo")
def echo(text: str, place: str) -> str:
    return mark(place)


@job(kind="markers.raises", max_attempts=1)
def raises() -> None:
    raise ValueError(mark("child-error"))


@job(kind="markers.handler")
def handler(error: str) -> None: ...


@job(kind="markers.steps")
def steps(ctx: Any, customer: int, text: str) -> str:
    logger.warning("%s", mark("log"))
    load()
    append([])
    save()
    limited(mark("rate-key"))
    with suppress(ValueError):
        parse()
    ctx.step(mark("step-name"), mark, "named-step-value")
    ctx.sleep(mark("sleep-name"), 1)
    ctx.emit(mark("event"))
    ctx.publish(mark("published-value"))
    return mark("result")


@job(kind="markers.family")
def family(ctx: Any, customer: int) -> None:
    ctx.call(echo, mark("child-argument"), "child-result")
    ctx.map_children(mark("spawn-name"), echo, [{"text": "", "place": "child-result"}])
    with suppress(JobError):
        ctx.call(raises)
    load()


@job(kind="markers.enqueues")
def enqueues(customer: int) -> None:
    echo.enqueue(mark("enqueued-argument"), "enqueued-result")


@job(kind="markers.waits")
def waits(ctx: Any, customer: int) -> None:
    ctx.wait_signal(mark("signal-name"))
    ctx.wait_signal("news", scope="markers")
    ctx.reply(ctx.receive(), mark("reply"))
    ctx.step("steering", ctx.steering)
    approvals.request(mark("approval-prompt"), form=NoteForm, initial={"note": mark("approval-initial")})


@job(kind="markers.cancelled")
def cancelled(ctx: Any, customer: int) -> None:
    try:
        ctx.wait_signal(mark("awaited-name"), scope=mark("awaited-scope"))
    except Cancel:
        ctx.step("cleanup", mark, "cleanup-value")
        raise


@job(kind="markers.fails", max_attempts=1, on_failure=handler)
def fails(ctx: Any, customer: int) -> None:
    reserve(mark("undo-argument"))
    ctx.fail(mark("error"))


@job(kind="markers.continues")
def continues(ctx: Any, customer: int, text: str = "") -> None:
    if not text:
        ctx.publish(mark("inherited-value"))
        ctx.continue_as_new(customer=customer, text=mark("continuation-argument"))


@job(kind="markers.member")
def member(ctx: Any, customer: int) -> None:
    ctx.wait_signal("go")


@job(kind="markers.keyed")
def keyed(customer: int) -> None: ...


def store_markers(**options: Any) -> dict[str, JobHandle]:
    """Run jobs with these options until they have all finished, and return their handles.

    The test needs ``SETTINGS``, a simulated clock and ``transaction=True``.
    """
    marked.clear()
    with transaction.atomic():  # The journal's outbox has these too.
        first = steps.using(meta={"note": mark("meta")}, **options).enqueue(7, mark("argument"))
    handles = {"steps": first}
    for function in family, enqueues, cancelled, fails, continues:
        handles[function.__name__] = function.using(**options).enqueue(7)
    waiter = handles["waits"] = waits.using(unique=mark("address"), **options).enqueue(7)
    keys: dict[str, dict[str, Any]] = {
        "unique": {"unique": mark("unique-key")},
        "always": {"unique": Unique(mark("always-key"), scope="always")},
        "window": {"unique": Unique(mark("window-key"), within="1d")},
        "replace": {"unique": Unique(mark("replacing-key"), replace=True)},
        "serial": {"serial": mark("serial-key")},
        "partition": {"partition_key": mark("partition-key")},
    }
    handles |= {name: keyed.using(**key, **options).enqueue(7) for name, key in keys.items()}
    flow = Workflow(id=mark("workflow-id"))
    flow.add(mark("member-name"), member.using(**options), customer=7)
    workflow = flow.enqueue()
    [handles["member"]] = workflow.jobs()
    drain()

    workflow.signal("go", mark("workflow-signal"))
    handles["cancelled"].cancel(reason=mark("cancel-reason"))
    waiter.signal(mark("signal-name"), mark("signal"))
    client.signal("markers", "news", mark("scope-signal"))
    waiter.steer(mark("steering"))
    waiter.send(mark("message"), key=mark("message-key"))
    waiter.send(mark("unread-message"))
    drain()
    approvals.approve(
        waiter.id, by=mark("approver"), data={"note": mark("approval-data")}, comment=mark("approval-comment")
    )
    drain(with_scheduled=True)
    handles["fork"] = first.fork("append")
    drain(with_scheduled=True)
    unusual = {name: one.state for name, one in handles.items() if one.refresh().state != "succeeded"}
    assert unusual == {"cancelled": "cancelled", "fails": "failed"}, unusual
    return handles
