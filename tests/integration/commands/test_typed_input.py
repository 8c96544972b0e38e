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
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_belay import Workflow, client, job, queues
from django_belay.contract.outcome import Failed, Retried
from django_belay.management import arguments
from django_belay.management.commands import belay_worker
from django_belay.storage.base import NodeRow
from tests.app import jobs
from tests.integration.commands.jobs_helpers import run_with_closed_pipe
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
        f"belay_cron put a @hourly {ECHO} --queue mial",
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
    now = datetime.now(UTC)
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
    run(Retried(error={"error": "x"}, ready_at=datetime.now(UTC) + timedelta(hours=1)))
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
        (f"belay_enqueue {ECHO} --run-after 01/02/2040", "ambiguous"),
        (f"belay_enqueue {ECHO} --unique ''", "empty"),
        ("belay_jobs list --state faild", "Did you mean 'failed'"),
        ("belay_jobs cancel 1,234", "one job ID or several"),
        ("belay_jobs reschedule 1 --at soon --dry-run", "Invalid --at"),
        ("belay_jobs retry 1 --budget-usd 1,500", "ambiguous"),
        ("belay_sweeper --interval nan", "not a duration"),
    ],
)
def test_ambiguous_input_is_rejected(line: str, message: str, started: list[Any]) -> None:
    with pytest.raises(CommandError, match=message):
        command(line)
    assert client.list_jobs() == []


@pytest.mark.parametrize(
    "line", ["belay_stats", "belay_queue list", "belay_cron list", "belay_jobs list", "belay_signal list 1"]
)
def test_repeated_option_uses_the_last_value(line: str) -> None:
    out, err = command(f"{line} --format text --format JSON")
    assert isinstance(json.loads(out), dict)
    assert err == "Warning: --format was given different values. Using the last value.\n"


@pytest.mark.parametrize(
    ("flags", "field", "value", "warning"),
    [
        ("--priority 1 --priority 2", "priority", 2, "Using the last value"),
        ("--queue a,b", "queue", "a,b", "Using 'a,b' as a single name"),
        ("""--meta '{"a": 1, "a": 2}'""", "meta", {"a": 2}, "Using the last value"),
        ("--run-after 2040-10-28T02:30", "ready_at", datetime(2040, 10, 28, 0, 30, tzinfo=UTC), "+02:00"),
        ("--run-after 2040-03-25T02:30", "ready_at", datetime(2040, 3, 25, 1, 30, tzinfo=UTC), "+01:00"),
        ("--run-after 2040-05-01-12:00", "ready_at", datetime(2040, 5, 1, 10, tzinfo=UTC), "as a time"),
        ("--run-after 31122027", "state", "ready", "as a duration"),
    ],
)
def test_ambiguous_job_option_is_a_warning(flags: str, field: str, value: Any, warning: str) -> None:
    with timezone.override("Europe/Berlin"):
        out, err = command(f"belay_enqueue {ECHO} {flags}")
    assert getattr(client.get_row(int(out.split()[0])), field) == value
    assert warning in err


def test_keyword_argument_overrides_an_option() -> None:
    [job_id] = enqueue_in("default")
    _, err = command(f"belay_jobs reschedule {job_id} --at +1m", at="2040-01-01T00:00Z")
    assert client.get_row(job_id).ready_at == datetime(2040, 1, 1, tzinfo=UTC)
    assert "--at was given different values" in err


def test_name_with_a_comma_is_kept_whole() -> None:
    assert "single name" in command("belay_queue put a,b --limit 2")[1]
    assert queues.get("a,b").opts == {"limit": 2}
    assert "name of a scope" in command("belay_signal send 1,2 go 1")[1]
    assert [signal.name for signal in client.signals("1,2")] == ["go"]


def test_worker_accepts_a_list_that_starts_with_a_limit(started: list[Any]) -> None:
    command("belay_worker --queue default=20,mail")
    assert started[0].queues == {"default": 20, "mail": None}


def test_worker_uses_the_last_limit_of_a_queue(started: list[Any]) -> None:
    assert "two limits" in command("belay_worker --queue mail=2 --queue mail=3")[1]
    assert started[0].queues == {"mail": 3}


@pytest.mark.parametrize("name", ["queue", "kind", "workflow"])
def test_empty_filter_matches_no_jobs(name: str) -> None:
    ids = enqueue_in("default")
    assert listed(f"--{name} ''") == listed("", **{name: ""}) == []
    command(f"belay_jobs cancel --{name} ''")
    command(f"belay_jobs cancel --state ready --{name} ''")
    assert listed("--state ready") == ids


def test_stats_for_an_empty_queue_name() -> None:
    enqueue_in("default")
    assert json.loads(command("belay_stats --format json", queue="")[0])["queues"] == []


def test_less_common_dates_and_numbers() -> None:
    ids = enqueue_in("default")
    assert listed("--since 21000101") == listed("--since 2100-05-01_12:00") == []
    assert listed("--since 19000101") == listed("--since 2000-05-01_12:00") == ids
    assert [arguments.seconds(text) for text in ("inf", "1E3", "2m")] == [float("inf"), 1000, 120]


def test_times() -> None:
    with timezone.override("UTC"):
        job_id = int(command(f"belay_enqueue {ECHO} --run-after 20400101")[0].split()[0])
    assert client.get_row(job_id).ready_at == datetime(2040, 1, 1, tzinfo=UTC)
    for text, delay in (("5m", timedelta(minutes=5)), ("Now", timedelta())):
        before = datetime.now(UTC).replace(microsecond=0)
        command(f"belay_jobs reschedule {job_id} --at {text}")
        # The journal rounds a future time up to the next millisecond.
        latest = datetime.now(UTC) + timedelta(milliseconds=1)
        assert before <= client.get_row(job_id).ready_at - delay <= latest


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
        "belay_cron put a @hourly belay_testapp.echo --input -",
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


def test_retry_of_a_ready_job_names_the_command_that_runs_it_sooner() -> None:
    handle = jobs.echo.using(run_after=3600).enqueue(1)
    hint = command(f"belay_jobs retry {handle.id}")[1].partition("use: ")[2]
    command(hint.replace("ID", str(handle.id)))
    assert handle.refresh().job.ready_at <= datetime.now(UTC)


def test_paused_queue_is_not_listed_as_an_override() -> None:
    queues.pause("mail")
    assert "override" not in command("belay_queue list")[0]
    queues.put("mail", limit=2)
    assert "settings + override" in command("belay_queue list")[0]
