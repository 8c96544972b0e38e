"""Overriding queue options and pausing queues at run time, through the API and ``belay_queue``."""

from __future__ import annotations

import json
from io import StringIO
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import connection

from django_belay import queues
from django_belay.exceptions import InvalidQueue
from django_belay.models import Queue
from django_belay.testing import override_belay
from tests.integration.api.queues_helpers import command, effective
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db


def test_put_stores_options_in_contract_format() -> None:
    info = queues.put("ai", limit={"min": 2, "max": 20}, partition=("input", "tenant"), rate=None)
    assert Queue.objects.get(name="ai").opts == {
        "limit": {"min": 2, "max": 20}, "partition": ["input", "tenant"],
    }  # fmt: skip
    assert info.updated_at is not None
    queues.put("ai", global_limit=3)
    assert Queue.objects.get(name="ai").opts == {"global_limit": 3}


@override_belay(QUEUES={"ai": {"limit": 5, "global_limit": 9}, "other": 2})
def test_override_takes_precedence_until_deleted() -> None:
    assert effective("ai") == {"limit": 5, "global_limit": 9}
    queues.put("ai", limit=7)
    assert effective("ai") == {"limit": 7, "global_limit": 9}
    assert [info.name for info in queues.list()] == ["ai", "other"]
    assert queues.delete("ai")
    assert not queues.delete("ai")
    assert effective("ai") == {"limit": 5, "global_limit": 9}


@pytest.mark.parametrize(
    ("name", "opts", "message"),
    [
        ("ai", {"limit": -1}, r"limit cannot be -1\. Use an integer between 1 and 10,000"),
        (
            "ai",
            {"limits": 1},
            r"limits is not a valid option\. Valid options are: limit, global_limit, rate, partition",
        ),
        ("ai", {"paused": True}, "paused is not a valid option"),
        ("ai", {"rate": {"allowed": 1}}, r"rate\.period is missing"),
        ("", {}, "1 to 255 characters"),
        ("a\0b", {}, "1 to 255 characters"),
        (7, {}, "1 to 255 characters"),
    ],
)
def test_invalid_options_are_rejected(name: Any, opts: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidQueue, match=message):
        queues.put(name, **opts)
    assert not Queue.objects.exists()


@pytest.mark.postgres
@pytest.mark.parametrize(
    "opts",
    [
        '{"limit": "many", "global_limit": 4, "colour": 1}',
        "[1]",
        "null",
        '"x"',
        '{"rate": {"allowed": 1e400}}',
    ],
)
def test_invalid_stored_options_are_reported(opts: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO belay_queues (name, opts) VALUES ('foreign', %s::jsonb)", [opts])
    info = queues.get("foreign")
    assert info.problems
    assert effective("foreign").get("global_limit") == (4 if "colour" in opts else None)
    assert len(queues.list()) == 4
    assert "foreign" in command("list")


def test_pause_is_independent_of_options() -> None:
    assert queues.pause("mail").is_paused
    assert not Queue.objects.exists()
    assert [row.name for row in storage().list_queues() if row.paused] == ["mail"]
    queues.put("mail", limit=1)
    assert queues.get("mail").is_paused
    assert not queues.resume("mail").is_paused


def test_pause_and_resume_per_node() -> None:
    assert queues.pause("mail", node="mars").paused_nodes == ("mars",)
    assert not queues.get("mail").is_paused
    assert "mars" in command("list")
    command("pause", "mail", "--node", "venus")
    assert queues.get("mail").paused_nodes == ("mars", "venus")
    command("resume", "mail", "--node", "mars")
    assert queues.resume("mail", node="venus").paused_nodes == ()
    with pytest.raises(InvalidQueue, match="Node name"):
        queues.pause("mail", node="")


@override_belay(QUEUES={"mail": {"paused": True}})
def test_resume_does_not_override_pause_in_settings() -> None:
    assert queues.resume("mail").is_paused
    with pytest.raises(CommandError, match=r'still paused in BELAY\["QUEUES"\]'):
        command("resume", "mail")
    with pytest.raises(CommandError, match=r'would still be paused in BELAY\["QUEUES"\]'):
        command("resume", "mail", "--dry-run")


@pytest.mark.first_case
@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
@pytest.mark.parametrize(
    ("before", "args", "status"),
    [
        ("resume mail", "resume mail", "not paused"),
        ("pause mail", "pause mail", "already paused"),
        ("pause mail --node mars", "pause mail --node mars", "already paused on node mars"),
        ("pause mail --node mars", "resume mail", "not paused on all nodes"),
        ("pause mail --node mars", "resume mail --node venus", "not paused on node venus"),
    ],
)
def test_command_says_when_it_changes_nothing(before: str, args: str, status: str, flags: list[str]) -> None:
    command(*before.split())
    info = queues.get("mail")
    assert command(*args.split(), *flags) == f"Queue 'mail' is {status}. Nothing was changed.\n"
    assert queues.get("mail") == info


def test_delete_removes_pause() -> None:
    queues.pause("mail")
    assert queues.delete("mail")
    assert not queues.get("mail").is_paused


def test_async_variants() -> None:
    async def main() -> None:
        assert (await queues.aput("ai", limit=2)).opts == {"limit": 2}
        assert (await queues.apause("ai")).is_paused
        assert not (await queues.aresume("ai")).is_paused
        assert len(await queues.alist()) == 3
        assert await queues.adelete("ai")

    async_to_sync(main)()


def test_command_put() -> None:
    output = command(
        "put", "ai", "--limit", "2-20", "--global-limit", 40, "--rate", "100/60", "--resource", "llm",
        "--estimate", 3, "--partition", "meta:tenant",
    )  # fmt: skip
    assert output.startswith("Overrides for queue 'ai' set: {")
    assert Queue.objects.get(name="ai").opts == {
        "limit": {"min": 2, "max": 20},
        "global_limit": 40,
        "rate": {"allowed": 100, "period": 60, "resource": "llm", "estimate": 3},
        "partition": ["meta", "tenant"],
    }
    command("put", "ai", "--opts", '{"limit": 3}')
    assert Queue.objects.get(name="ai").opts == {"limit": 3}


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--limit=-1"], "limit cannot be -1"),
        (["--limit", "few"], "--limit: 'few' is not an integer"),
        (["--rate", "100"], "--rate: '100' is not a rate"),
        (["--resource", "llm"], "require --rate"),
        (["--partition", "tenant"], "--partition: 'tenant' must be input:KEY or meta:KEY"),
        (["--opts", "{"], "--opts: The input is not valid JSON"),
        (["--opts", "[]"], "--opts must be a JSON object"),
        (["--opts", "{}", "--limit", "1"], "not both"),
        (["--opts", '{"colour": 1}'], "colour is not a valid option"),
    ],
)
def test_command_rejects_invalid_options(args: list[str], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        command("put", "ai", *args)
    assert not Queue.objects.exists()


def test_command_dry_run() -> None:
    assert (
        command("put", "ai", "--limit", 3, "--dry-run")
        == "Overrides for queue 'ai' would be set: {\"limit\": 3}\n"
    )
    assert command("pause", "ai", "--dry-run") == "Queue 'ai' would be paused.\n"
    assert storage().list_queues() == []
    queues.pause("ai")
    command("resume", "ai", "--dry-run")
    command("delete", "ai", "--dry-run")
    assert queues.get("ai").is_paused
    with pytest.raises(CommandError, match="limit cannot be 0"):
        command("put", "ai", "--limit", 0, "--dry-run")


def test_command_pause_resume_and_delete() -> None:
    command("pause", "ai")
    assert queues.get("ai").is_paused
    command("resume", "ai")
    assert not queues.get("ai").is_paused
    command("put", "ai", "--limit", 3)
    command("delete", "ai")
    assert queues.get("ai").opts is None
    with pytest.raises(CommandError, match="has no overrides to delete"):
        command("delete", "ai")


def test_pausing_unknown_queue_warns() -> None:
    stderr = StringIO()
    call_command("belay_queue", "pause", "defualt", stdout=StringIO(), stderr=stderr)
    assert "Unknown queue “defualt”. Did you mean “default”?" in stderr.getvalue()
    call_command("belay_queue", "pause", "default", stdout=StringIO(), stderr=(stderr := StringIO()))
    call_command("belay_queue", "resume", "defualt", stdout=StringIO(), stderr=stderr)
    assert stderr.getvalue() == ""


def test_command_list_formats() -> None:
    command("put", "ai", "--limit", 3, "--format", "json")
    listed = json.loads(command("list", "--format", "json"))["queues"]
    assert [queue["name"] for queue in listed] == ["ai", "default", "mail"]
    assert listed[0]["opts"] == {"limit": 3}
    assert listed[0]["effective"] == {"limit": 3}
    lines = command("list", "--format", "jsonl").splitlines()
    assert json.loads(lines[2])["in_settings"] is True
    heading, ai, *_ = command("list").splitlines()
    assert heading.split()[:3] == ["queue", "paused", "concurrency"]
    assert ai.split()[:3] == ["ai", "no", "3"]
