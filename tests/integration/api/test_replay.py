"""Replay runs a job's current code against its step history without writing anything."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import suppress
from io import StringIO
from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import connection

import django_belay
from django_belay import Chunk, client
from django_belay.engine.replay_report import Replay
from django_belay.exceptions import (
    ForeignReservedStep,
    JobNotFound,
    NotReplayable,
    PayloadErased,
    ReplayDiverged,
    UnknownKind,
)
from django_belay.jobs import job
from django_belay.testing import drain, override_belay

pytestmark = pytest.mark.django_db

called: list[str] = []
# The actions that the scripted jobs perform. Tests edit this list to simulate a code change.
script: list[Any] = []


@pytest.fixture(autouse=True)
def reset_state() -> Iterator[None]:
    called.clear()
    script.clear()
    yield
    called.clear()
    script.clear()


def body(name: str) -> str:
    called.append(name)
    return name.upper()


@job(kind="replay.child", queue="elsewhere")
def child(ctx, n: int) -> int:
    return n * 2


@job(kind="replay.scripted", max_attempts=1)
def scripted(ctx, **_: Any) -> list:
    return [action(ctx) for action in script]


@job(kind="replay.awaits")
async def awaits(ctx) -> str:
    first = await ctx.step("a", body, "a")
    return first + await ctx.step("b", body, "b")


@job(kind="replay.gathers")
async def gathers(ctx) -> list:
    return await asyncio.gather(*(action(ctx) for action in script))


@job(kind="replay.isolated", isolation="process")
def isolated(ctx) -> str:
    called.append("isolated")
    return ctx.step("a", body, "a")


@job(kind="replay.secret", encrypted=True)
def secret(ctx, token: str) -> str:
    return ctx.step("hash", body, token)


@job(kind="replay.chunk", queue="replay-chunks", chunk=Chunk(size=2))
def chunked(ctx, items) -> None: ...


def step(name: str) -> Any:
    return lambda ctx: ctx.step(name, body, name)


def record(*actions: Any) -> int:
    """Run a job with these actions until it finishes or waits, and return its ID."""
    script[:] = actions
    job_id = scripted.enqueue().id
    drain("default")
    called.clear()
    return job_id


def snapshot() -> dict[str, Any]:
    """Return the stored jobs and the rows of every table that a replay could change."""
    tables = [name for name in connection.introspection.table_names() if name.startswith("belay_")]
    # Read through the client as well, because the journal has no tables in this database.
    contents = {
        "jobs": [
            repr((handle.job, handle.steps(), handle.events(), handle.signals()))
            for handle in client.list_jobs()
        ]
    }
    with connection.cursor() as cursor:
        for table in [*tables, Group._meta.db_table]:
            cursor.execute(f"SELECT * FROM {table}")
            contents[table] = sorted(map(repr, cursor.fetchall()))
    return contents


def replay(job_id: int) -> Replay:
    """Replay a job and assert that nothing was written."""
    before = snapshot()
    result = client.replay(job_id)
    assert snapshot() == before
    return result


def test_finished_job_replays_without_running_steps() -> None:
    job_id = record(step("a"), step("b"))
    result = replay(job_id)
    assert (result.ending, result.value, result.matches) == ("done", ["A", "B"], True)
    assert (result.read, result.unread, result.agrees) == (["a", "b"], [], True)
    assert called == []


def test_async_job() -> None:
    job_id = awaits.enqueue().id
    drain()
    called.clear()
    result = replay(job_id)
    assert (result.ending, result.value, result.read, called) == ("done", "AB", ["a", "b"], [])


def test_async_steps_may_finish_in_any_order() -> None:
    quick_finished = asyncio.Event()

    async def slow() -> str:
        await quick_finished.wait()
        return "slow"

    async def quick() -> str:
        quick_finished.set()
        return "quick"

    script[:] = [lambda ctx: ctx.step("slow", slow), lambda ctx: ctx.step("quick", quick)]
    job_id = gathers.enqueue().id
    drain()
    result = replay(job_id)
    assert (result.ending, result.value) == ("done", ["slow", "quick"])
    assert (result.out_of_order, result.agrees) == (("quick", "slow"), True)


def test_unrecorded_step_does_not_block_concurrent_steps() -> None:
    script[:] = [step("a"), step("b")]
    job_id = gathers.enqueue().id
    drain()
    called.clear()
    script.insert(1, step("new"))
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.blocked.name, result.unread, called) == ("new", [], [])


@pytest.mark.postgres
def test_isolated_job_replays_in_current_process() -> None:
    job_id = isolated.enqueue().id
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)"
            " VALUES (%s, 1, 'a', %s, 0, 0, now())",
            [job_id, b'"A"'],
        )
    result = replay(job_id)
    assert (result.ending, result.value, called) == ("done", "A", ["isolated"])


def test_catching_base_exception_does_not_hide_blocked_step() -> None:
    job_id = record(step("a"))

    def swallows(ctx: Any) -> None:
        with suppress(BaseException):
            ctx.step("new", body, "new")

    script.append(swallows)
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.ending, result.blocked.name) == ("blocked", "new")


@pytest.mark.parametrize(
    ("action", "ending"),
    [(lambda ctx: 1 / 0, "raised"), (lambda ctx: "no wait", "done")],
    ids=["raises", "returns"],
)
def test_not_reaching_recorded_wait_is_a_mismatch(action: Any, ending: str) -> None:
    job_id = record(step("a"), lambda ctx: ctx.wait_signal("go"))
    script[1] = action
    result = replay(job_id)
    assert (result.ending, result.agrees) == (ending, False)
    assert result.misfit == "the job waits"
    text, code = run_command(job_id)
    assert code == 3
    assert "the job is waiting" in text


def test_unrecorded_exception_is_a_mismatch() -> None:
    def fails(ctx: Any) -> None:
        raise LookupError("no such thing")

    job_id = record(step("a"), fails)
    assert replay(job_id).agrees
    script[1] = step("b")
    unstarted = scripted.enqueue().id
    script.insert(0, fails)
    result = replay(unstarted)
    assert (result.ending, result.misfit) == ("raised", "the job has recorded no error")


def test_unread_spawns_sleeps_and_waits_are_reported() -> None:
    job_id = record(
        lambda ctx: ctx.spawn("extra", child, {"n": 1}),
        lambda ctx: ctx.sleep("nap", 0),
        lambda ctx: ctx.clear_signal("go"),
        step("a"),
        lambda ctx: ctx.wait_signal("go"),
    )
    result = replay(job_id)
    assert (result.unread, result.agrees) == ([], True)
    script[:] = [step("a"), step("new")]
    assert replay(job_id).unread == [
        "$spawn:extra",
        "$sleep:nap",
        "$clear:go:1",
        "$await:go:1:until",
    ]


def test_unrecorded_step_blocks_without_running() -> None:
    job_id = record(step("a"), step("b"))
    script.insert(1, step("new"))
    result = replay(job_id)
    assert result.ending == "blocked"
    assert result.blocked is not None
    assert (result.blocked.on, result.blocked.name) == ("step", "new")
    assert (result.read, result.unread, result.agrees, called) == (["a"], ["b"], False, [])


def test_unread_reordered_and_repeated_steps_are_reported() -> None:
    job_id = record(step("a"), step("b"), step("c"))
    script[:] = [step("b"), step("a"), step("a")]
    result = replay(job_id)
    assert (result.ending, result.matches, result.agrees) == ("done", False, False)
    assert (result.unread, result.out_of_order, result.repeated) == (["c"], ("a", "b"), ["a"])


def test_different_result_is_a_mismatch() -> None:
    job_id = record(step("a"))
    script.append(lambda ctx: "more")
    result = replay(job_id)
    assert (result.value, result.matches, result.agrees) == (["A", "more"], False, False)


def test_exception_is_reported_with_traceback() -> None:
    job_id = record(step("a"))

    def fails(ctx: Any) -> None:
        raise LookupError("no such thing")

    script.append(fails)
    result = replay(job_id)
    assert (result.ending, result.error, result.agrees) == ("raised", "LookupError: no such thing", False)
    assert result.trace is not None
    assert "in fails" in result.trace


def test_secrets_in_exception_are_masked() -> None:
    job_id = record(step("a"))

    def fails(ctx: Any) -> None:
        raise ConnectionError("refused: postgresql://shop:hunter2@db/shop")

    script.append(fails)
    result = replay(job_id)
    assert result.error == "ConnectionError: refused: postgresql://shop:***@db/shop"
    assert "shop:***@db" in str(result.trace)


@pytest.mark.parametrize(
    ("action", "ending", "error"),
    [
        (lambda ctx: ctx.cancel("enough"), "cancelled", "enough"),
        (lambda ctx: ctx.fail("broken"), "failed", "broken"),
    ],
)
def test_cancel_and_fail_are_reported(action: Any, ending: str, error: str) -> None:
    job_id = record(step("a"), action)
    result = replay(job_id)
    assert (result.ending, result.error, result.read, result.agrees) == (ending, error, ["a"], True)


def test_awaiting_job_blocks_on_signal() -> None:
    job_id = record(step("a"), lambda ctx: ctx.wait_signal("go", timeout=60), step("b"))
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.ending, result.blocked.on, result.blocked.name) == ("blocked", "signal", "go")
    assert result.blocked.detail.startswith("until 20")
    assert (result.read, result.agrees) == (["a"], True)


def test_signal_not_yet_received_is_ignored() -> None:
    job_id = record(lambda ctx: ctx.wait_signal("go"))
    client.signal(job_id, "go", 1)
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.blocked.on, result.blocked.name) == ("signal", "go")


def test_completed_wait_returns_recorded_payload() -> None:
    job_id = record(lambda ctx: ctx.wait_signal("go"), step("a"))
    client.signal(job_id, "go", {"by": "me"})
    drain()
    client.signal(job_id, "go", "another")
    called.clear()
    assert replay(job_id).value == [{"by": "me"}, "A"]


def test_sleep_and_snooze_are_distinguished() -> None:
    job_id = record(step("a"), lambda ctx: ctx.sleep("nap", 3600))
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.ending, result.blocked.on, result.blocked.name) == ("blocked", "sleep", "nap")
    script[:] = [step("a"), lambda ctx: ctx.snooze(60)]
    assert replay(job_id).ending == "snoozed"


def test_child_jobs_block_until_finished() -> None:
    job_id = record(lambda ctx: ctx.map_children("double", child, [{"n": 1}, {"n": 2}]))
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.ending, result.blocked.on, result.blocked.detail) == (
        "blocked",
        "children",
        "2 have not ended",
    )
    drain()
    assert replay(job_id).value == [[2, 4]]


def test_unrecorded_spawn_blocks() -> None:
    job_id = record(step("a"))
    script.append(lambda ctx: ctx.spawn("extra", child, {"n": 1}))
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.blocked.on, result.blocked.name) == ("spawn", "extra")


def test_side_effects_are_discarded() -> None:
    job_id = record(step("a"))
    script[1:] = [
        lambda ctx: ctx.emit({"n": 1}),
        lambda ctx: ctx.debit(5),
        lambda ctx: Group.objects.create(name="replay").name,
        lambda ctx: child.enqueue(n=1).id > 0,
        lambda ctx: ctx.clear_signal("go"),
    ]
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.ending, result.blocked.on, result.blocked.name) == ("blocked", "clear", "go")


def test_encrypted_input_is_decrypted() -> None:
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        job_id = secret.enqueue(token="t").id
        drain()
        result = replay(job_id)
    assert (result.ending, result.value) == ("done", "T")


@pytest.mark.postgres
def test_opaque_step_value_blocks() -> None:
    job_id = record(step("a"))
    with connection.cursor() as cursor:
        # An Erlang process ID (NEW_PID_EXT), which has no JSON representation.
        pid = bytes([131, 88, 119, 1]) + b"n" + bytes(12)
        cursor.execute("UPDATE belay_steps SET value = %s WHERE job_id = %s AND name = 'a'", [pid, job_id])
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.blocked.on, result.blocked.name) == ("step", "a")
    assert "opaque" in result.blocked.detail
    assert pid[:4].hex(" ") not in result.blocked.detail  # Users without payload access can see the detail.


@pytest.mark.postgres
def test_job_started_by_another_sdk_is_rejected() -> None:
    job_id = record(lambda ctx: ctx.spawn("extra", child, {"n": 1}))
    with connection.cursor() as cursor:
        etf = bytes([131, 106])  # an empty list
        cursor.execute("UPDATE belay_steps SET value = %s WHERE job_id = %s", [etf, job_id])
    with pytest.raises(ForeignReservedStep, match="Run the job with the SDK that started it"):
        client.replay(job_id)


def test_missing_unknown_and_chunk_jobs_are_rejected() -> None:
    with pytest.raises(JobNotFound):
        client.replay(2**40)
    job_id = client.enqueue_job("unknown.kind", {}).id
    with pytest.raises(UnknownKind):
        client.replay(job_id)
    with pytest.raises(NotReplayable, match="chunk"):
        client.replay(chunked.enqueue().id)
    assert django_belay.replay is client.replay


@pytest.mark.django_db(transaction=True)
def test_side_effects_are_discarded_in_autocommit_mode() -> None:
    job_id = record(step("a"))
    script[:] = [
        lambda ctx: Group.objects.create(name="replay").name,
        lambda ctx: child.enqueue(n=1).id > 0,
        step("a"),
        step("new"),
    ]
    result = replay(job_id)
    assert result.blocked is not None
    assert (result.blocked.name, result.read) == ("new", ["a"])


def run_command(job_id: int, *options: str) -> tuple[str, int]:
    out = StringIO()
    try:
        call_command("belay_replay", str(job_id), *options, stdout=out)
    except SystemExit as error:
        return out.getvalue(), int(error.code or 0)
    return out.getvalue(), 0


def test_command_text_output() -> None:
    job_id = record(step("a"))
    text, code = run_command(job_id)
    assert code == 0
    assert "done" in text
    assert "The code matches the step history." in text
    script.insert(0, step("new"))
    text, code = run_command(job_id)
    assert code == 3
    assert "blocked  at step 'new'" in text
    assert "The code does not match the step history." in text


def test_command_shortens_a_long_list_of_steps() -> None:
    job_id = record(*(step(f"s{number}") for number in range(1, 26)))
    assert "s10, (5 more with --format json), s16" in run_command(job_id)[0]
    assert len(json.loads(run_command(job_id, "--format", "json")[0])["read"]) == 25


def test_command_json_output() -> None:
    job_id = record(step("a"))
    text, _ = run_command(job_id, "--format", "json")
    data = json.loads(text)
    assert (data["ending"], data["agrees"], data["value"]) == ("done", True, ["A"])


def test_command_rejects_missing_job() -> None:
    with pytest.raises(CommandError, match="does not exist"):
        call_command("belay_replay", str(2**40))


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_reused_step_name_freezes_the_job(is_concurrent: bool) -> None:
    script[:] = [step("a"), step("b"), step("a")]
    handle = (gathers if is_concurrent else scripted).using(max_attempts=1).enqueue()
    with pytest.raises(ReplayDiverged, match="used the step name 'a' twice"):
        drain()
    assert handle.refresh().state == "paused"


def test_retrying_failed_step_is_not_reuse(caplog: Any) -> None:
    failures = iter([ConnectionError("once")])

    def flaky() -> str:
        for failure in failures:
            raise failure
        return "fetched"

    def tries(ctx: Any) -> str:
        with suppress(ConnectionError):
            ctx.step("fetch", flaky)
        return ctx.step("fetch", flaky)

    job_id = record(tries)
    assert client.get(job_id).result(timeout=0) == ["fetched"]
    assert "used the step name" not in caplog.text


def test_retrying_failed_async_step_is_not_reuse() -> None:
    failures = iter([ConnectionError("once")])

    async def flaky() -> str:
        for failure in failures:
            raise failure
        return "fetched"

    async def tries(ctx: Any) -> str:
        with suppress(ConnectionError):
            await ctx.step("fetch", flaky)
        return await ctx.step("fetch", flaky)

    script[:] = [tries]
    job_id = gathers.enqueue().id
    drain()
    assert client.get(job_id).result(timeout=0) == ["fetched"]


def test_handle_replay() -> None:
    script[:] = [lambda ctx: ctx.step("a", body, "a")]
    handle = scripted.enqueue()
    drain()
    called.clear()
    assert handle.replay() == client.replay(handle.id)
    assert called == []


def test_erased_job_is_rejected() -> None:
    script[:] = [lambda ctx: ctx.step("a", body, "a")]
    handle = scripted.enqueue()
    drain()
    handle.erase_payload()
    with pytest.raises(PayloadErased, match=f"Job {handle.id} cannot run .* were erased"):
        handle.replay()
