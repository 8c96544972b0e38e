"""``belay_signal`` and ``belay_steer``."""

from __future__ import annotations

import io
import json
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from django_belay import client
from tests.app import jobs
from tests.integration.manual_worker import park

pytestmark = pytest.mark.django_db


def run(*arguments: str) -> str:
    out = io.StringIO()
    call_command(*arguments, stdout=out)
    return out.getvalue()


def stored_signals(target: int | str) -> dict[str, Any]:
    return {signal.name: signal.payload for signal in client.signals(target)}


def test_send_wakes_job() -> None:
    job = jobs.echo.enqueue(1)
    park("go")
    assert (
        run("belay_signal", "send", str(job.id), "go", '{"by": "ann"}')
        == f"Signal sent. Jobs woken: {job.id}\n"
    )
    assert stored_signals(job.id) == {"go": {"by": "ann"}}
    assert job.refresh().state == "ready"


def test_send_to_scope() -> None:
    assert run("belay_signal", "send", "wf:w", "go") == "Signal stored. No job is currently waiting for it.\n"
    assert json.loads(run("belay_signal", "send", "orders", "go", "1", "--format", "json")) == {"woken": []}
    assert (stored_signals("wf:w"), stored_signals("orders")) == ({"go": None}, {"go": 1})


def test_payload_from_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("[1]"))
    run("belay_signal", "send", "orders", "go", "-")
    assert stored_signals("orders") == {"go": [1]}


def test_list() -> None:
    client.signal("orders", "go", {"n": 1})
    assert '{"n": 1}' in run("belay_signal", "list", "orders")
    [signal] = json.loads(run("belay_signal", "list", "orders", "--format", "json"))["signals"]
    assert (signal["scope"], signal["name"], signal["payload"]) == ("orders", "go", {"n": 1})
    [line] = run("belay_signal", "list", "orders", "--format", "jsonl").splitlines()
    assert json.loads(line) == signal


def test_clear() -> None:
    job = jobs.echo.enqueue(1)
    job.signal("go", 1)
    assert "would be cleared" in run("belay_signal", "clear", str(job.id), "go", "--dry-run")
    assert stored_signals(job.id) == {"go": 1}
    run("belay_signal", "clear", str(job.id), "go")
    assert stored_signals(job.id) == {}
    with pytest.raises(CommandError, match="No signal 'go'"):
        run("belay_signal", "clear", str(job.id), "go")


def test_steer() -> None:
    job = jobs.echo.enqueue(1)
    run("belay_steer", str(job.id), '"shorter"')
    assert stored_signals(job.id) == {"$steer": "shorter"}
    run("belay_signal", "clear", str(job.id), "$steer")
    assert job.signals() == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["belay_signal", "send", "987654", "go"], "987654 does not exist"),
        (["belay_signal", "send", "orders", "$children"], "are reserved"),
        (["belay_signal", "send", "orders", "go", "yes"], "payload"),
        (["belay_signal", "send", "", "go"], "TARGET: The value is empty"),
        (["belay_signal", "list", "0"], "job id"),
        (["belay_steer", "987654", "1"], "987654 does not exist"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: list[str], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        run(*arguments)


def test_handle_lists_and_clears_signals() -> None:
    job = jobs.echo.enqueue(1)
    job.signal("b", 2)
    job.signal("a", 1)
    assert [(signal.name, signal.payload) for signal in job.signals()] == [("a", 1), ("b", 2)]
    assert (job.clear_signal("a"), job.clear_signal("a")) == (True, False)
    assert not client.clear_signal("orders", "a")
