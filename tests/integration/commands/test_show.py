"""``belay_jobs show`` says where a job is and why, and prints commands that work when they are pasted."""

from __future__ import annotations

import re

import pytest
from django.test import override_settings
from django.utils import translation

from django_belay import Budget, Cost, approvals, client, job, step
from django_belay.testing import drain
from tests.integration.commands.jobs_helpers import command
from tests.integration.commands.show_helpers import list_commands, show
from tests.integration.storage.db_helpers import ReplicaRouter

pytestmark = pytest.mark.django_db

broken: set[str] = set()


@pytest.fixture(autouse=True)
def break_everything() -> None:
    broken.update(("send", "book"))


@step(cost=Cost(usd="0.40"))
def work(name: str) -> str:
    if name in broken:
        broken.remove(name)
        raise LookupError(f"cannot {name}")
    return name.upper()


@job(kind="shown.program", max_attempts=1)
def program(ctx, case: str) -> str:
    work("prepare")
    match case:
        case "fail":
            work("send")
        case "sleep":
            ctx.sleep("nap", 3600)
        case "snooze" if "send" in broken:
            broken.remove("send")
            ctx.snooze(3600)
        case "signal":
            ctx.wait_signal("it's paid")
        case "approval":
            approvals.request("Ship order 7?")
        case "compensate":
            ctx.on_abort(work, "undo")
            if "book" in broken:
                broken.remove("book")
                ctx.fail("cannot book")
        case "child":
            ctx.call(program, "fail")
    return work("finish")


def start(case: str, **options) -> int:
    job_id: int = program.using(**options).enqueue(case).id
    drain()
    return job_id


def test_failed_job_is_explained_before_its_data():
    job_id = start("fail")
    parts = [
        f"Job {job_id} (shown.program): failed\nFailed at ",
        "The error was raised in step work#2.",
        f"python manage.py belay_jobs retry {job_id}\n",
        "$0.40",
        '{"case": "fail"}',
        "LookupError: cannot send",
        "Traceback",
        "work#1  $0.40",
    ]
    with translation.override("de"), override_settings(DATABASE_ROUTERS=[ReplicaRouter()]):
        text = show(job_id)
    assert re.match(".*".join(map(re.escape, parts)), text, re.S), text
    assert "micros" not in text


@job(kind="shown.refused", max_attempts=4, backoff=[1])
def refused(ctx) -> None:
    raise ConnectionError("refused\nby the bank" if ctx.attempt > 1 else "timed out")


def test_summary_names_the_exception_and_equal_errors_share_a_row():
    job_id = refused.enqueue().id
    drain(with_scheduled=True)
    summary, _, sections = show(job_id).partition("\n\n")
    assert "\nLast error: ConnectionError: refused\n" in f"{summary}\n"
    rows = re.findall(r"^  (\d\S*) .*?  (\S.*Error: \w+)", sections, re.M)
    assert [attempts for attempts, _ in rows] == ["1", "2-4"]
    assert "(3 times) ConnectionError: refused" in sections


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("case", "options", "reason"),
    [
        ("fail", {}, "after 1 attempt"),
        ("snooze", {}, "scheduled\nSnoozed until"),
        ("signal", {}, "Waiting for signal it's paid with no timeout."),
        ("approval", {}, "Waiting for approval “Ship order 7?” with no timeout."),
        ("none", {"budget": Budget(usd="0.70")}, "$0.80 of $0.70"),
        ("compensate", {}, "When it stopped, it ran work."),
    ],
)
def test_first_command_lets_the_work_finish(case, options, reason):
    text = show(start(case, **options))
    assert reason in text
    command(*list_commands(text)[0])
    drain()
    [finished] = client.list_jobs(kind=program.kind, states=["succeeded"])
    text = show(finished.id)
    assert re.search(r'Result +"FINISH"', text)
    assert "Next:" not in text


def test_sleep_cannot_be_skipped():
    text = show(job_id := start("sleep"))
    assert "(shown.program): sleeping\nSleeping until" in text
    assert list_commands(text) == [["belay_jobs", "cancel", str(job_id)]]


def test_parent_leads_to_its_failed_child():
    job_id = start("child")
    [_retry, [name, *arguments]] = list_commands(show(job_id))
    assert re.search(f"Parent +{job_id}.*cannot send", command(name, *arguments), re.S)
