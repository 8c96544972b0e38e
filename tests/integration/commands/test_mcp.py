"""The tools of ``belay_mcp``, called with the official client. ``tests/projects`` covers the stdio transport."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission
from django.core.management import CommandError, call_command
from django.views.decorators.debug import sensitive_variables
from mcp import Client

from django_belay import Budget, Workflow, approvals, client, job
from django_belay.contract.outcome import Failed, Retried
from django_belay.management.mcp_server import build_server
from django_belay.records.cleanup import COMPENSATING, UNDONE
from django_belay.storage.base import NewStep
from django_belay.testing import drain
from tests.app import jobs
from tests.integration.manual_worker import park, run, storage
from tests.project_kind import User

pytestmark = pytest.mark.django_db(transaction=True)

ACTIONS = ("retry", "cancel", "signal", "steer")
ERROR = {"type": "KeyError", "error": "private message", "location": "shop.jobs:7 in send"}


@job(kind="mcp.refund")
def refund(ctx, note: str) -> bool:
    ctx.step("load", lambda: note)
    return bool(approvals.request(f"Refund {note}?"))


def create_user(*codenames: str) -> User:
    user = User.objects.create_user("assistant")
    user.user_permissions.set(Permission.objects.filter(codename__in=codenames))
    return user


def call(tool: str, allow: tuple[str, ...] = ACTIONS, **arguments: Any) -> Any:
    """Return a tool's decoded result, or the text of its error."""

    async def talk() -> Any:
        async with Client(build_server("assistant", allow)) as session:
            return await session.call_tool(tool, arguments)

    result = asyncio.run(talk())
    [content] = result.content
    return content.text if result.is_error else json.loads(content.text)


def make_failures() -> tuple[int, int]:
    failed, retrying = jobs.echo.enqueue("private input").id, jobs.echo.enqueue(2).id
    run(Failed(error=ERROR))
    run(Retried(ready_at=datetime.now(UTC) + timedelta(hours=1), error=ERROR))
    return failed, retrying


def test_reads_stats_failures_and_jobs() -> None:
    create_user("view_job", "view_job_payload")
    failed, retrying = make_failures()
    jobs.echo.enqueue(3)
    run(Failed(error={"type": "OSError"}))
    stats = call("get_stats")
    assert "failing:belay_testapp.echo" in [problem["key"] for problem in stats["problems"]]
    assert "private" not in str(stats)
    [queue] = stats["queues"]
    assert (queue["queue"], queue["failed"], queue["retrying"]) == ("default", 2, 1)
    group = call("list_failures")["groups"][0]
    assert (group["exception"], group["failed"], group["retrying"]) == ("KeyError", 1, 1)
    key = {name: group[name] for name in ("kind", "exception", "location")}
    for state, job_id in (("failed", failed), ("retrying", retrying)):
        assert [row["id"] for row in call("list_jobs", state=state, **key)["jobs"]] == [job_id]
    assert [row["id"] for row in call("list_jobs", before_id=retrying)["jobs"]] == [failed]
    found = call("get_job", job_id=failed)["job"]
    assert (found["input"], found["errors"][0]["error"]) == ({"value": "private input"}, "private message")


def test_search_requires_the_payload_permission() -> None:
    user = create_user("view_job", "view_job_payload")
    failed, retrying = make_failures()
    for search, job_id in (("INPUT", failed), ("value=2", retrying)):
        assert [row["id"] for row in call("list_jobs", search=search)["jobs"]] == [job_id]
    assert "The search is empty." in call("list_jobs", search=" ")
    user.user_permissions.remove(Permission.objects.get(codename="view_job_payload"))
    assert "belay.view_job_payload" in call("list_jobs", search="input")


def test_reads_workflow() -> None:
    create_user("view_job")
    flow = Workflow("order")
    flow.add("second", jobs.echo, {"value": 2}, deps=[flow.add("first", jobs.echo, {"value": 1})])
    found = call("get_workflow", workflow_id=flow.enqueue().id)
    assert found["counts"] == {"ready": 1, "held": 1}
    assert [(row["wf_name"], row["wf_deps"]) for row in found["members"]] == [
        ("first", []),
        ("second", ["first"]),
    ]
    assert "does not exist" in call("get_workflow", workflow_id="nothing")


@job(kind="mcp.series")
def series(ctx, again: bool = False) -> bool:
    return bool(approvals.request("Refund?")) if again else ctx.continue_as_new(again=True)


def test_tools_take_the_first_id_of_a_job_that_has_continued() -> None:
    create_user("view_job", "retry_job", "cancel_job", "signal_job")
    first = series.enqueue().id
    drain()
    assert call("get_job", job_id=first)["job"]["state"] == "awaiting"
    [request] = approvals.pending()
    assert "A person must answer" in call("signal_job", job_id=first, name=request.id, payload=True)
    for tool in ("cancel_jobs", "retry_jobs"):
        assert [result["done"] for result in call(tool, job_ids=[first])["jobs"]] == [True]


def test_retry_skips_erased_jobs_and_those_that_are_cancelled_again() -> None:
    create_user("view_job", "retry_job")
    flow = Workflow("order")
    flow.add("second", jobs.echo, 2, deps=[flow.add("first", jobs.echo, 1)])
    flow.enqueue()
    first = run(Failed(error=ERROR)).id
    client.erase_payload(first)
    results = call("retry_jobs", job_ids=[first, first + 1])["jobs"]
    assert [result["reason"] for result in results] == [
        "the payload was erased",
        "a dependency is still failed or cancelled",
    ]
    assert not LogEntry.objects.exists()


def test_retry_names_the_dependents_that_stay_cancelled(capsys: pytest.CaptureFixture[str]) -> None:
    create_user("view_job", "retry_job")
    flow = Workflow("order")
    flow.add("second", jobs.echo, 2, deps=[flow.add("first", jobs.echo, 1)])
    flow.enqueue()
    first = run(Failed(error=ERROR)).id
    assert call("retry_jobs", job_ids=[first])["cancelled_dependents"] == [first + 1]
    run(Failed(error=ERROR))
    call_command("belay_jobs", "list")
    call_command("belay_jobs", "retry", first)
    printed = capsys.readouterr()
    assert "KeyError: private message" in printed.out
    assert f"stay cancelled. To run them, use: belay_jobs retry {first + 1}" in printed.err


def test_misspelled_argument_is_rejected() -> None:
    create_user("view_job")
    assert "Unknown argument 'states'" in call("list_jobs", states=["failed"])


def test_payloads_require_permission() -> None:
    user = create_user("view_job")
    failed, _ = make_failures()
    waiting = refund.enqueue("private note").id
    drain(with_scheduled=False)
    results = [call("get_job", job_id=failed), call("get_job", job_id=waiting), call("list_failures")]
    assert results[1]["steps"][0]["name"] == "load"
    assert "private" not in json.dumps(results)
    assert "KeyError" not in json.dumps(results)
    assert "belay.view_job_payload" in call("list_jobs", exception="KeyError", location="")
    user.is_active = False
    user.save()
    assert "is inactive" in call("get_stats")


@job(kind="mcp.keyed", unique=lambda email: email, partition_key=lambda email: email)
@sensitive_variables("email")
def keyed(ctx, email: str) -> None:
    ctx.wait_signal("go", scope=email)


@pytest.mark.release
@pytest.mark.parametrize("permissions", [(), ("view_job_payload",)])
def test_keys_and_sensitive_arguments_are_hidden(permissions: tuple[str, ...]) -> None:
    create_user("view_job", *permissions)
    job_id = keyed.enqueue("private address").id
    drain()
    result = call("get_job", job_id=job_id)
    assert "private" not in json.dumps(result)
    assert result["job"].get("input") == ({"email": "***"} if permissions else None)
    assert ("unique_key" in result["job"]) is bool(permissions)


def test_encrypted_and_long_payloads_are_not_returned_whole() -> None:
    create_user("view_job", "view_job_payload")
    assert call("get_job", job_id=jobs.secret.enqueue("token").id)["job"]["input"] == {"$encrypted": True}
    assert list(call("get_job", job_id=jobs.echo.enqueue("x" * 20_000).id)["job"]["input"]) == ["$truncated"]


@job(kind="mcp.secret", encrypted=True)
def load_token(ctx):
    return ctx.step("load", str, "token")


def test_encrypted_steps_and_results_are_not_decrypted() -> None:
    create_user("view_job", "view_job_payload")
    handle = load_token.enqueue()
    drain()
    found = call("get_job", job_id=handle.id)
    assert found["job"]["result"] == found["steps"][0]["value"] == {"$encrypted": True}


def test_actions_need_both_the_option_and_the_permission() -> None:
    create_user("view_job", "retry_job")
    failed, retrying = make_failures()
    assert "Unknown tool" in call("retry_jobs", allow=("cancel",), job_ids=[failed])
    assert "belay.cancel_job" in call("cancel_jobs", job_ids=[retrying])
    assert [client.get(job_id).state for job_id in (failed, retrying)] == ["failed", "ready"]
    assert not LogEntry.objects.exists()


def test_actions_change_jobs_and_are_logged() -> None:
    user = create_user("view_job", *(f"{name}_job" for name in ACTIONS))
    waiting = jobs.echo.enqueue(0).id
    park("paid")
    failed, retrying = make_failures()
    results = call("retry_jobs", job_ids=[failed, retrying, waiting, 10**9])["jobs"]
    assert [result["done"] for result in results] == [True, True, False, False]
    assert client.stats()[0].ready == 2
    assert call("cancel_jobs", job_ids=[failed], reason="Duplicate")["jobs"][0]["state"] == "cancelled"
    assert call("signal_job", job_id=waiting, name="paid", payload={"amount": 5}) == {"woken": [waiting]}
    call("steer_job", job_id=waiting, payload="stop")
    assert {signal.name: signal.payload for signal in client.signals(waiting)} == {
        "paid": {"amount": 5},
        "$steer": "stop",
    }
    assert {(int(entry.object_id), entry.change_message) for entry in user.logentry_set.all()} == {
        (failed, "Retried through MCP."),
        (retrying, "Retried through MCP."),
        (failed, "Cancelled through MCP."),
        (waiting, "Signal paid sent through MCP."),
        (waiting, "Steered through MCP."),
    }


def test_signal_needs_a_payload_and_cannot_answer_an_approval() -> None:
    create_user("view_job", "signal_job")
    waiting = refund.enqueue("order 7").id
    answer = {"approved": True, "by": "finance"}
    assert "approval request" in call("signal_job", job_id=waiting, name="approval#1", payload=answer)
    drain(with_scheduled=False)
    [request] = approvals.pending(waiting)
    assert "Field required" in call("signal_job", job_id=waiting, name="paid")
    assert "approval request" in call("signal_job", job_id=waiting, name=request.id, payload=True)
    assert "does not exist" in call("signal_job", job_id=10**9, name="paid", payload=True)
    assert client.signals(waiting) == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("--user nobody", "does not exist"), ("--user assistant --allow retry,Cancel", "belay.cancel_job")],
)
def test_command_checks_the_user_before_serving(arguments: str, message: str) -> None:
    create_user("view_job", "retry_job")
    with pytest.raises(CommandError, match=message):
        call_command("belay_mcp", *arguments.split())


def test_only_a_retry_of_one_job_passes_over_its_handler() -> None:
    create_user("view_job", "retry_job")
    jobs.echo.enqueue(1)
    job_id = run(Failed(error=ERROR)).id
    storage().put_step(job_id, NewStep(name=UNDONE, value=b"null"), now=datetime.now(UTC))
    assert "by its ID" in str(call("retry_jobs", job_ids=[job_id, job_id + 1]))
    call("retry_jobs", job_ids=[job_id])
    assert client.get(job_id).state == "ready"


def test_every_retry_of_an_undone_job_points_to_the_advice(capsys: pytest.CaptureFixture[str]) -> None:
    create_user("view_job", "retry_job")
    flow = Workflow("order")
    flow.add("first", jobs.echo, 1)
    workflow, job_id = flow.enqueue(), run(Failed(error=ERROR)).id
    storage().put_step(job_id, NewStep(name=COMPENSATING, value=b"1"), now=datetime.now(UTC))
    results = [
        client.get(job_id).retry(),
        client.retry(job_id, budget=Budget(tokens=9)),
        *workflow.retry_failed(),
    ]
    reason = f'its work was undone, or may have been. To fork or continue it, see "belay_jobs show {job_id}"'
    assert [result.reason for result in results] == [reason] * 3
    assert call("retry_jobs", job_ids=[job_id])["jobs"][0]["reason"] == reason
    with suppress(CommandError):
        call_command("belay_jobs", "retry", job_id)
    assert reason in "".join(capsys.readouterr())
    [onward, _fork] = call("get_job", job_id=job_id)["advice"]["commands"]
    assert onward["command"] == f"python manage.py belay_jobs retry {job_id} --after-compensations"
    assert call("retry_jobs", job_ids=[job_id], after_compensations=True, children=True)["jobs"][0]["done"]


@pytest.mark.parametrize("name", ["frozen", "paused"])
def test_frozen_jobs_are_listed_under_both_names(name: str) -> None:
    create_user("view_job")
    frozen, _ = jobs.echo.enqueue(1), jobs.echo.enqueue(2)
    frozen.freeze()
    assert [(one["id"], one["state"]) for one in call("list_jobs", state=name)["jobs"]] == [
        (frozen.id, "paused")
    ]
