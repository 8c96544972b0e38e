"""``belay_replay --unfinished`` finds the jobs that a release would break, and no others."""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from io import StringIO

import pytest
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import transaction

from django_belay import client, patched, step
from django_belay.exceptions import ReplayFailed, Unavailable
from django_belay.management import release_check
from django_belay.management.commands import belay_replay
from django_belay.registry import registry
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, do_in_retry, done, start

pytestmark = pytest.mark.release

clock = programs.clock


@step
def screen() -> None:
    done.append("screen")


def released(ctx):
    do("charge")
    ctx.step("pack", done.append, "pack")
    ctx.wait_signal("go")


def run(*options):
    out, err, status = StringIO(), StringIO(), 0
    try:
        call_command("belay_replay", "--unfinished", *options, stdout=out, stderr=err)
    except SystemExit as error:
        status = error.code
    return status, out.getvalue(), err.getvalue()


def check(*options):
    status, out, _ = run("--format", "json", *options)
    report = json.loads(out)
    assert status == (0 if report["agrees"] else 3)
    return report


def added(ctx):
    screen()
    released(ctx)


def guarded(ctx):
    if patched("screen"):
        screen()
    released(ctx)


def other_argument(ctx):
    do("refund")
    ctx.wait_signal("go")


def renamed(ctx):
    do("charge")
    ctx.step("wrap", done.append, "wrap")


def crashes(ctx):
    raise KeyError(ctx.id)


def needs_argument(ctx, order): ...


@pytest.mark.parametrize(
    ("function", "difference"),
    [
        (added, "It called step 'screen#1', but an earlier run called 'do#1' at this point."),
        (other_argument, "an earlier run passed a different value for 'what'"),
        (renamed, "It stopped at step 'wrap' without reaching 'pack'"),
        (crashes, "It raised KeyError without reaching 'do#1'"),
        (needs_argument, "It no longer accepts the arguments that an earlier run accepted."),
        (lambda ctx: None, "It returned without reaching 'do#1'"),
    ],
)
def test_jobs_with_the_same_difference_are_one_group(function, difference):
    ids = [start(released).id for _ in range(2)]
    deploy(function)
    done.clear()
    [group] = check()["groups"]
    assert (group["kind"], group["count"], group["examples"]) == ("programs.main", 2, ids[::-1])
    assert difference in group["difference"]
    assert done == []


def test_lengths_of_loops_do_not_split_a_group():
    def release(is_screened):
        def function(ctx, items: int):
            for item in range(items):
                do(item)
            if is_screened:
                screen()
            released(ctx)

        return deploy(function)

    release(False).enqueue_many([{"items": items} for items in range(3)])
    drain()
    release(True)
    assert [group["count"] for group in check()["groups"]] == [3]


def test_other_argument_of_the_only_step_of_a_retrying_job():
    def fails(what):
        def function():
            do(what)
            raise ConnectionError

        return function

    start(fails("charge"))
    assert check()["agrees"]
    deploy(fails("refund"))
    assert not check()["agrees"]


def test_text_report_pages_and_progress(monkeypatch):
    monkeypatch.setattr("django_belay.storage.base.reads.BATCH", 2)
    monkeypatch.setattr(release_check, "MAX_EXAMPLES", 2)
    monkeypatch.setattr(belay_replay, "PROGRESS_INTERVAL_S", 0)
    assert run()[:2] == (0, "There are no jobs to replay.\n")
    ids = [start(released).id for _ in range(3)]
    deploy(guarded).enqueue()
    assert run()[:2] == (0, "Skipped 1 job: not started.\nThe code matches 3 jobs.\n")
    deploy(added)
    status, out, err = run()
    assert status == 3
    assert out.startswith(f"programs.main: 3 jobs ({ids[2]}, {ids[1]}, ...)\n  It called step 'screen#1'")
    assert out.endswith("The code does not match 3 of 3 jobs.\n")
    assert "code outside steps runs" in err
    assert "So far: 2 replayed, 2 mismatched, 1 skipped." in err


def test_every_id_is_available_to_other_commands(monkeypatch, capsys):
    def prints(ctx):
        print(999)
        added(ctx)

    monkeypatch.setattr(release_check, "MAX_EXAMPLES", 2)
    ids = [start(released).id for _ in range(3)][::-1]
    matching = start(released, kind="programs.other")
    assert run("--format", "ids")[:2] == (0, "")
    deploy(prints)
    status, out, _ = run("--format", "ids")
    assert (status, out, capsys.readouterr().out) == (3, "".join(f"{pk}\n" for pk in ids), "")
    [group] = check()["groups"]
    assert (group["count"], group["examples"], group["ids"]) == (3, ids[:2], ids)
    assert "To list every ID, use --format ids." in run()[1]
    with pytest.raises(SystemExit):
        call_command("belay_replay", ids[0], "--format", "ids", stdout=(single := StringIO()))
    assert single.getvalue() == f"{ids[0]}\n"
    call_command("belay_jobs", "freeze", *out.split(), stdout=StringIO())
    assert [client.get(pk).state for pk in (*ids, matching.id)] == ["paused"] * 3 + ["awaiting"]


def test_code_of_a_job_without_steps_does_not_run():
    def plain():
        done.append("sent")
        raise ConnectionError

    start(plain)
    deploy(plain).enqueue()
    assert (check()["skipped"], done) == ({"not started": 1, "no recorded steps": 1}, ["sent"])


def test_writes_outside_steps_are_rolled_back():
    start(released)

    def writes(ctx):
        Group.objects.create(name="replayed")
        released(ctx)

    deploy(writes)
    assert check()["replayed"] == 1
    assert not Group.objects.exists()


def test_accepted_divergence_does_not_count():
    handle = start(released)
    deploy(lambda ctx: ctx.wait_signal("never"))
    assert programs.freezes(handle)
    handle.accept_divergence()
    drain()
    deploy(lambda ctx: (do("charge"), ctx.step("pack", list), ctx.first(go=lambda: ctx.wait_signal("never"))))
    earlier = client.replay(handle.id).divergences
    assert "It started to wait without reaching 'do#1'" in earlier[0]
    assert earlier[0] not in [group["difference"] for group in check()["groups"]]


def test_job_that_a_worker_finishes_during_the_check_is_not_a_difference(monkeypatch):
    handle = start(released)
    find_difference = release_check.ReleaseCheck._find_difference

    def finish_first(self, job):
        programs.finish(handle)
        return find_difference(self, job)

    monkeypatch.setattr(release_check.ReleaseCheck, "_find_difference", finish_first)
    report = check()
    assert (report["agrees"], report["skipped"]) == (True, {"finished during the check": 1})


def test_kind_includes_aliases_and_a_removed_kind_is_a_difference():
    start(released)
    start(released, kind="programs.other")
    deploy(added, kind="programs.renamed", aliases=["programs.main"])
    assert [group["kind"] for group in check("--kind", "programs.renamed")["groups"]] == ["programs.main"]
    assert check("--kind", "programs.other")["agrees"]
    del registry._by_kind["programs.other"]
    assert "not registered" in check("--kind", "programs.other")["groups"][0]["difference"]


async def concurrent(ctx):
    async def branch(name):
        await ado(name)
        await ctx.wait_signal(name)
        await ado(f"after {name}")

    await asyncio.gather(branch("a"), branch("go"), branch("c"))


def nested(ctx):
    @step
    def outer() -> None:
        do("inner")
        ctx.wait_signal("never")

    ctx.wait_signal("go")
    outer()


def threads(ctx):
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(do, "abc"))
    ctx.sleep("pause", 60)


def children(ctx):
    ctx.on_abort(do, "undo")
    programs.later.enqueue("mail")
    ctx.now()
    ctx.call(programs.later.using(run_after=60), "child")


def backoff(ctx):
    do("first")
    step(name="flaky", max_attempts=3, backoff=[600])(programs.fail_once)()


def handled(ctx):
    try:
        do_in_retry("charge")
    except ConnectionError:
        do("invoice")
    while ctx.receive().payload:
        do("reply")


def raced(ctx):
    ctx.first(paid=lambda: ctx.wait_signal("go"), late=lambda: ctx.sleep("deadline", 60))
    do("ship")
    ctx.first(a=lambda: ctx.wait_signal("a"), b=lambda: ctx.wait_signal("b"))


@pytest.mark.parametrize("function", [concurrent, nested, threads, children, backoff, handled, raced])
def test_unchanged_code_matches_wherever_the_job_is(function):
    handle = start(function)
    for act in (lambda: None, lambda: handle.signal("go"), drain, handle.freeze):
        act()
        report = check("--kind", "programs.main")
        assert (report["groups"], report["replayed"]) == ([], 1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "either a job ID or --unfinished"),
        (["1", "--unfinished"], "either a job ID or --unfinished"),
        (["1", "--kind", "programs.later"], "--kind requires --unfinished"),
        (["--unfinished", "--kind", "programs.latr"], "Unknown job kind.*programs.later"),
    ],
)
def test_invalid_arguments(options, message):
    with pytest.raises(CommandError, match=message):
        call_command("belay_replay", *options)


def test_enqueue_that_was_rolled_back_is_no_difference():
    def function(ctx):
        with transaction.atomic():
            programs.later.enqueue("mail")
            do("charge")
            do_in_retry("ship")

    assert start(function, backoff=[3600]).refresh().state == "ready"
    assert check()["agrees"]


def rename(group, name):
    group.name = name
    group.save()


async def arename(group, name):
    group.name = name
    await group.asave()


def edits_in_steps(ctx):
    group = Group()
    step(rename)(group, "created")
    group.refresh_from_db()
    for name in ("reserved", "packed"):
        step(rename)(group, name)
        do(group.name)
    ctx.wait_signal("go")


def edits_in_named_steps(ctx):
    group = Group()
    for name in ("created", "packed"):
        ctx.step(name, rename, group, name)
        do([group.pk, group.name])
    ctx.wait_signal("go")


def saves_between_steps(ctx):
    group = Group()
    step(rename)(group, "created")
    step(rename)(group, "reserved")
    rename(group, "packed")
    do(group.name)
    ctx.wait_signal("go")


async def edits_in_async_steps(ctx):
    group = Group()
    await step(arename)(group, "created")
    await group.arefresh_from_db()
    for name in ("reserved", "packed"):
        await step(arename)(group, name)
        await ado(group.name)
    await ctx.wait_signal("go")


@pytest.mark.parametrize(
    "function", [edits_in_steps, edits_in_named_steps, saves_between_steps, edits_in_async_steps]
)
def test_unchanged_code_that_passes_a_new_instance_to_steps_matches(function):
    assert start(function).refresh().state == "awaiting"
    assert run()[:2] == (0, "The code matches 1 job.\n")


def test_replay_imports_the_modules_that_a_worker_imports(settings, tmp_path, monkeypatch):
    handle = start(released)
    (tmp_path / "replayed_urls.py").write_text("urlpatterns = []")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(registry, "discover", lambda: done.append("tasks"))
    settings.ROOT_URLCONF = "replayed_urls"
    client.replay(handle.id)
    assert sys.modules.pop("replayed_urls", None)
    assert "tasks" in done


def catches(ctx):
    with suppress(Exception):
        do("charge")
    ctx.wait_signal("go")


async def awaits(ctx):
    await ado("charge")
    await ctx.wait_signal("go")


def spawns(ctx):
    do("charge")
    ctx.call(programs.later.using(run_after=60), "child")


def break_engine(monkeypatch, path, error):
    def fail(*args, **kwargs):
        raise error("Broken, with password=hunter22")

    monkeypatch.setattr(f"django_belay.engine.durable.{path}", fail)


@pytest.mark.parametrize(
    ("function", "path", "error"),
    [
        (released, "step_calls.recorded_call.RecordedCall._check_history", AttributeError),
        (released, "step_calls.recorded_call.RecordedCall._replay_result", TypeError),
        (released, "step_calls.named_steps.examine_arguments", KeyError),
        (released, "waits.signal_waits.SignalWait.poll", IndexError),
        (released, "waits.signal_waits.SignalWait.find", Unavailable),
        (released, "calls.path_checks.check_park", AssertionError),
        (catches, "step_calls.recorded_call.RecordedCall._check_history", AttributeError),
        (awaits, "step_calls.recorded_call.RecordedCall._replay_result", AttributeError),
        (awaits, "waits.signal_waits.SignalWait.poll", AttributeError),
        (spawns, "children.child_jobs.ChildJobs._check_history", AttributeError),
    ],
)
def test_error_in_the_engine_is_not_a_mismatch(monkeypatch, function, path, error):
    handle = start(function)
    break_engine(monkeypatch, path, error)
    with pytest.raises(ReplayFailed, match=f"job {handle.id} .* raised {error.__name__}") as failure:
        client.replay(handle.id)
    assert isinstance(failure.value.__cause__, error)


@pytest.mark.parametrize("has_mismatch", [False, True])
def test_unchecked_jobs_are_reported_apart_from_mismatches(monkeypatch, has_mismatch):
    unchecked = start(spawns)
    start(released, kind="programs.other")
    deploy(added if has_mismatch else released, kind="programs.other")
    break_engine(monkeypatch, "children.child_jobs.ChildJobs._check_history", AttributeError)
    for arguments, status in [(["--unfinished"], 3 if has_mismatch else 1), ([unchecked.id], 1)]:
        out, err = StringIO(), StringIO()
        with pytest.raises(CommandError, match=f"Could not .*{unchecked.id}") as error:
            call_command("belay_replay", *arguments, "--format", "json", stdout=out, stderr=err)
        assert error.value.returncode == status
        assert ("AttributeError: Broken" in err.getvalue(), "hunter22" in err.getvalue()) == (True, False)
        if arguments == ["--unfinished"]:
            report = json.loads(out.getvalue())
            assert (report["agrees"], report["unchecked"], report["replayed"]) == (False, [unchecked.id], 1)
            assert [group["kind"] for group in report["groups"]] == ["programs.other"] * has_mismatch


def no_longer_handles(ctx):
    do_in_retry("charge")


def waits_too_long(ctx):
    ctx.wait_signal("go", timeout=10**12)


def uses_a_missing_attribute(ctx):
    return ctx.missing


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (no_longer_handles, "ConnectionError"),
        (waits_too_long, "ValueError"),
        (uses_a_missing_attribute, "AttributeError"),
    ],
)
def test_error_of_the_project_is_a_mismatch(function, error):
    handle = start(handled)
    deploy(function)
    replay = client.replay(handle.id)
    assert (replay.agrees, replay.error.partition(":")[0]) == (False, error)


@step
def insert() -> None:
    Group.objects.create(name="seat")


def rolls_back(ctx, first="pack"):
    ctx.step("greet", list)
    if first:
        ctx.step(first, list)
    with transaction.atomic():
        insert()
        do("charge")
        do_in_retry("ship")


@pytest.mark.django_db(transaction=True)
def test_records_after_a_rolled_back_step_are_no_difference():
    handle = start(lambda ctx: rolls_back(ctx), backoff=[3600])
    replay = client.replay(handle.id)
    assert (replay.agrees, replay.blocked.name) == (True, "insert#1")
    deploy(lambda ctx: rolls_back(ctx, first=None))
    assert client.replay(handle.id).unread == ["pack"]


def test_fork_that_waits_for_its_original_is_no_difference():
    def function(ctx):
        do("charge")
        if ctx.id == original.id:
            do("ship")
            ctx.on_abort(do_in_retry, "undo")
            ctx.wait_signal("go")

    original = deploy(function).enqueue()
    drain()
    fork = original.fork("do#2", replace=True)
    drain()
    assert fork.refresh().state == "awaiting"
    assert client.replay(fork.id).agrees


@pytest.mark.parametrize("calls", [True, False])
def test_failure_of_a_child_that_its_parent_has_yet_to_see_is_no_difference(calls):
    child = deploy(lambda: 1 / 0, kind="programs.child", max_attempts=1)
    handle = deploy(lambda ctx: ctx.call(child) if calls else ctx.map_children("all", child, [{}])).enqueue()
    drain(limit=2)
    replay = client.replay(handle.id)
    assert (replay.state, replay.ending, replay.agrees) == ("ready", "raised", True)


@pytest.mark.parametrize("calls", [True, False])
def test_failure_of_a_child_that_its_snoozed_parent_no_longer_catches_is_a_difference(calls):
    child, caught = deploy(lambda: 1 / 0, kind="programs.child", max_attempts=1), [Exception]

    def main(ctx):
        with suppress(*caught):
            ctx.call(child) if calls else ctx.map_children("all", child, [{}])
        ctx.snooze(3600)

    handle = deploy(main).enqueue()
    drain(limit=3)
    assert client.replay(handle.id).agrees
    caught.clear()
    assert client.replay(handle.id).misfit == "the job has recorded no error"


def test_spawn_of_a_function_that_is_no_longer_a_job_is_a_difference():
    children = [deploy(lambda: None, kind="programs.child")]
    deploy(lambda ctx: [ctx.spawn("child", children[0]), ctx.wait_signal("go")]).enqueue()
    drain()
    children[0] = lambda: None
    assert check()["mismatched"] == 1


@pytest.mark.django_db(transaction=True)
def test_arguments_of_a_discarded_compensation_are_no_difference():
    @step
    def reserve() -> int:
        Group.objects.create(name="seat")
        done.append("reserve")
        return len(done)

    def function(ctx):
        with suppress(LookupError), transaction.atomic():
            ctx.on_abort(do, reserve())
            raise LookupError
        with transaction.atomic():
            ctx.on_abort(do, reserve())
        ctx.wait_signal("go")

    handle = start(function)
    assert (handle.refresh().state, check()["groups"]) == ("awaiting", [])
