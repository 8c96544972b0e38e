"""How the commands read lists, repeated options, misspelled names, times and standard input."""

from __future__ import annotations

import io
import json
import shlex
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from unittest.mock import Mock

import pytest
from django.core import checks
from django.core.management import CommandError, call_command, get_commands, load_command_class
from django.utils import timezone

from django_belay import Workflow, client, job, queues
from django_belay.contract.money import format_amount
from django_belay.contract.outcome import Failed, Retried
from django_belay.management.arguments import ParsingCommand
from django_belay.management.commands import belay_worker
from django_belay.storage.base import NodeRow
from tests.app import jobs
from tests.integration.commands.test_jobs import run_with_closed_pipe
from tests.integration.manual_worker import run, storage

pytestmark = pytest.mark.django_db

ECHO = """belay_testapp.echo --input '{"value": 1}'"""


def command(line: str, **options: Any) -> tuple[str, str]:
    """Run a command line and return its standard output and standard error."""
    out, err = io.StringIO(), io.StringIO()
    call_command(*shlex.split(line), stdout=out, stderr=err, **options)
    return out.getvalue(), err.getvalue()


def listed(filters: str, **options: Any) -> list[int]:
    out, _ = command(f"belay_jobs list --format JSON {filters}", **options)
    return [row["id"] for row in json.loads(out)["jobs"]]


def enqueue_in(*names: str) -> list[int]:
    return [jobs.echo.using(queue=name).enqueue(1).id for name in names]


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Record the overrides and options of ``belay_worker`` instead of starting a worker."""
    calls: list[Any] = []
    monkeypatch.setattr(belay_worker, "supervise", lambda *args, log: calls.extend(args))
    return calls


def test_worker_combines_queue_lists(started: list[Any]) -> None:
    _, err = command("belay_worker --queue 'default, mail' --queue 'mail = 2,' --max-rss 2GB")
    assert (started[0].queues, started[1].max_rss_bytes) == ({"default": None, "mail": 2}, 2**31)
    assert "Warning" not in err


def test_worker_serves_an_unknown_queue_with_a_warning(started: list[Any]) -> None:
    _, err = command("belay_worker --queue mial -v 0")
    assert started[0].queues == {"mial": None}
    assert "Did you mean 'mail'?" in err


@pytest.mark.parametrize(
    "line",
    [
        f"belay_enqueue {ECHO} --queue mial",
        f"belay_cron put a @daily {ECHO} --queue mial",
        "belay_jobs move --state ready --to-queue mial",
        "belay_jobs list --queue mial",
        "belay_jobs cancel --queue mial --dry-run",
        "belay_queue put mial --limit 2",
        "belay_queue resume mial",
    ],
)
def test_misspelled_queue_is_a_warning(line: str) -> None:
    assert command(line)[1] == "Warning: Unknown queue “mial”. Did you mean “mail”?\n"
    assert command(line.replace("mial", "' mail'"))[1] == ""


def test_queues_that_are_not_in_the_settings_can_be_known() -> None:
    assert command("belay_queue put reports --rate 100/m")[1] == ""
    assert queues.get("reports").opts == {"rate": {"allowed": 100, "period": 60, "estimate": 1}}
    assert command(f"belay_enqueue {ECHO} --queue reports")[1] == ""
    enqueue_in("adhoc")
    assert command("belay_jobs list --queue adhoc")[1] == ""


def test_misspelled_kind_and_node_are_warnings() -> None:
    assert "Did you mean 'belay_testapp.echo'?" in command("belay_jobs list --kind belay_testapp.ecko")[1]
    now = timezone.now()
    storage().heartbeat(
        NodeRow(incarnation="gpu-1:1", node="gpu-1", started_at=now, beat_at=now, claimed_at=None, facts={})
    )
    assert "Did you mean 'gpu-1'?" in command("belay_queue pause mail --node gpu1")[1]


def test_filters_combine_lists_and_repeated_options() -> None:
    first, other, second, third = enqueue_in("default", "other", "mail", "default")
    assert listed("--queue default,mail") == listed("--queue mail --queue default") == [third, second, first]
    assert listed(f"--queue default,mail --limit 1 --before {third}") == [second]
    assert listed("", queue="other", state=["ready"], since="1h") == [other]
    assert command("belay_jobs cancel --queue default,mail --limit 2")[0].endswith("2 done, 0 skipped\n")
    assert listed("--state 'FAILED, Canceled' --state held") == [third, second]


def test_retrying_is_a_state_filter() -> None:
    [retrying] = enqueue_in("default")
    run(Retried(error={"error": "x"}, ready_at=timezone.now() + timedelta(hours=1)))
    [failed] = enqueue_in("default")
    run(Failed(error={"error": "x"}))
    scheduled = jobs.echo.using(run_after=timedelta(hours=1)).enqueue(1).id
    assert listed("--state Retrying") == [retrying]
    assert listed("--state retrying,failed") == [failed, retrying]
    assert listed("--state retrying,ready") == [scheduled, retrying]
    assert listed("--state retrying --queue mail") == []
    command("belay_jobs cancel --state retrying")
    assert listed("--state cancelled") == [retrying]


def test_jobs_in_a_queue_with_a_comma_can_be_moved() -> None:
    stranded, _ = enqueue_in("default,mail", "mail")
    command("belay_jobs move --queue default,mail --to-queue default")
    assert listed("--queue default") == [stranded]


def test_limit_applies_to_a_list_of_ids() -> None:
    first, second, third = enqueue_in("default", "default", "default")
    out, _ = command(f"belay_jobs cancel '{first}, #{second}' {third} --limit 2")
    assert out.endswith(f"Job {third}: cancel skipped: over the --limit\n2 done, 1 skipped\n")
    assert listed("--state ready") == [third]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"belay_enqueue {ECHO} --queue default --queue mail", "--queue: was given more than once"),
        (f"belay_enqueue {ECHO} --queue default,mail", "takes one queue"),
        (f"belay_enqueue {ECHO} --run-after 01/02/2040", "ambiguous"),
        (f"belay_enqueue {ECHO} --unique ''", "empty"),
        ("belay_jobs list --limit 50 --limit 3", "--limit: was given more than once"),
        ("belay_jobs list --state faild", "Did you mean 'failed'"),
        ("belay_jobs cancel --state ready --queue ''", "empty"),
        ("belay_jobs cancel 1,234", "one job ID or several"),
        ("belay_jobs reschedule 1 --at soon --dry-run", "Invalid --at"),
        ("belay_jobs retry 1 --budget-usd 1,500", "ambiguous"),
        ("belay_queue pause default,mail", "takes one queue"),
        ("belay_signal send 1,2 go", "single job ID"),
        ("""belay_signal send 1 go '{"ok": true, "ok": false}'""", "more than once"),
        ("belay_sweeper --interval nan", "not a duration"),
        ("belay_worker --queue mail=2,mail=3", "two limits"),
    ],
)
def test_ambiguous_input_is_rejected(line: str, message: str, started: list[Any]) -> None:
    with pytest.raises(CommandError, match=message):
        command(line)
    assert client.list_jobs() == []


def test_every_command_uses_the_shared_argument_rules() -> None:
    for name, app in get_commands().items():
        assert app != "django_belay" or isinstance(load_command_class(app, name), ParsingCommand), name


def test_times() -> None:
    with timezone.override("UTC"):
        job_id = int(command(f"belay_enqueue {ECHO} --run-after 20400101")[0].split()[0])
    assert client.get_row(job_id).ready_at == datetime(2040, 1, 1, tzinfo=UTC)
    for text, delay in (("5m", timedelta(minutes=5)), ("Now", timedelta())):
        before = timezone.now().replace(microsecond=0)
        command(f"belay_jobs reschedule {job_id} --at {text}")
        assert before <= client.get_row(job_id).ready_at - delay <= timezone.now()


def test_number_is_accepted_for_a_decimal_argument() -> None:
    @job(kind="typed.charge")
    def charge(price: Decimal, tips: list[Decimal | None]) -> None: ...

    command("""belay_enqueue typed.charge --input '{"price": 19.99, "tips": [2]}'""")
    assert client.list_jobs()[0].job.input == {"price": "19.99", "tips": ["2"]}
    with pytest.raises(CommandError, match="written as a string"):
        command("""belay_enqueue typed.charge --input '{"price": 1234567890123456.78, "tips": []}'""")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_saved_on_windows(encoding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    data = '{\r\n"value": "Zoë"\r\n}\r\n'.encode(encoding)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data), "ascii"))
    command("belay_enqueue belay_testapp.echo --input -")
    assert client.list_jobs()[0].job.input == {"value": "Zoë"}


@pytest.mark.parametrize(
    "line",
    [
        "belay_enqueue belay_testapp.echo --input -",
        "belay_cron put a @daily belay_testapp.echo --input -",
        "belay_signal send 1 go -",
        "belay_steer 1 -",
    ],
)
def test_oversized_standard_input_is_not_read_to_its_end(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    data = io.BytesIO(bytes(2**25))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(data))
    with pytest.raises(CommandError, match="too large"):
        command(line)
    assert data.read(1)


@pytest.mark.django_db(transaction=True)
def test_sweeper_exits_quietly_on_broken_pipe() -> None:
    run_with_closed_pipe("belay_sweeper")


def test_warnings_on_a_closed_pipe_do_not_stop_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "run_checks", lambda **options: [checks.Warning("Careful.")])
    err = Mock(**{"write.side_effect": BrokenPipeError})
    line = shlex.split(f"belay_enqueue {ECHO} --queue mial")
    call_command(*line, stdout=io.StringIO(), stderr=err, skip_checks=False)
    assert (len(client.list_jobs()), err.write.call_count) == (1, 2)


def test_retry_that_the_workflow_cancels_again_is_reported_as_skipped() -> None:
    flow = Workflow("order")
    flow.add("second", jobs.echo, {"value": 2}, deps=[flow.add("first", jobs.echo, {"value": 1})])
    flow.enqueue()
    run(Failed(error={"error": "x"}))
    [second] = listed("--state cancelled")
    assert command(f"belay_jobs retry {second}")[0] == (
        f"Job {second}: retry skipped: a dependency is still failed or cancelled\n0 done, 1 skipped\n"
    )


def test_paused_queue_is_not_listed_as_an_override() -> None:
    queues.pause("mail")
    assert "override" not in command("belay_queue list")[0]
    queues.put("mail", limit=2)
    assert "settings + override" in command("belay_queue list")[0]


def test_amounts_keep_their_cents() -> None:
    assert [format_amount(Decimal(text)) for text in ("1.2", "0.0003", "30")] == ["1.20", "0.0003", "30"]
