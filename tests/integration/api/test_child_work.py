"""A job's cleanup reports the descendants that are unfinished, or whose work stays."""

from collections import Counter
from contextlib import suppress
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_belay import get_job, job, step
from django_belay.db import storage_for_client
from django_belay.engine.durable.children.child_jobs import ChildJobs
from django_belay.engine.durable.history.missed_undos import replace_missed_undos
from django_belay.exceptions import JobError, StorageError
from django_belay.records.missed_undos import describe_missed_undos
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import child_work
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, done, fail_once, reported, start

clock = programs.clock
pytestmark = pytest.mark.release

STAYS, UNFINISHED, DELETED = "stays", "had finished", "had been deleted"


@step(max_attempts=1)
def refund(is_flaky=False):
    if is_flaky:
        fail_once("refund")
    done.append("refund")


@step(undo=refund)
def charge(is_flaky=False):
    pass


@step
def void_ticket():
    done.append("void")


@step(undo=void_ticket)
def print_ticket():
    pass


@job(kind="programs.child")
def child(ctx, script):
    """Follow a script. A list in it is the script of a child job."""
    for index, word in enumerate(script):
        match word:
            case "print":
                print_ticket()
            case "plain":
                do("plain")
            case "withdraw":
                ctx.withdraw_undo(print_ticket)
            case "on_abort":
                ctx.on_abort(void_ticket)
            case "wait":
                ctx.wait_signal("never")
            case "fail":
                ctx.fail("no")
            case "continue":
                ctx.continue_as_new(script=script[index + 1 :])
            case _:
                ctx.call(child, word)


def call(ctx, script):
    with suppress(JobError):
        ctx.call(child, script)


def map_children(ctx, script):
    ctx.map_children("tickets", child, [{"script": script}], return_exceptions=True)


def spawn(ctx, script):
    ctx.spawn_many("tickets", child, [{"script": script}])


@step
def void_all():
    done.append("void all")


@step(undo=void_all, undo_unfinished=True, ignore_args=["ctx", "way"])
def covered(ctx, way, script):
    way(ctx, script)


@step(undo=void_all, ignore_args=["ctx", "way"])
def covered_if_finished(ctx, way, script):
    way(ctx, script)


def sell(function, **options):
    return start(lambda ctx: [charge(**options), function(ctx), ctx.wait_signal("over")])


def cancel(handle, **options):
    """Cancel a job, and return which of the reports it gets."""
    handle.cancel(**options)
    drain()
    return list_reports(handle)


def list_reports(handle):
    text = "".join(part for part in reported().split("Job ") if part.startswith(f"{handle.id} "))
    return {one for one in (STAYS, UNFINISHED, DELETED) if one in text}


def get_child(handle):
    [row] = storage_for_client().storage.children(handle.id)
    return get_job(row.id)


SCRIPTS = [
    (["print"], {STAYS}),
    (["on_abort"], {STAYS}),
    (["plain"], set()),
    (["print", "withdraw"], set()),
    (["print", "fail"], set()),
    (["print", "wait"], set()),
    ([["print"]], {STAYS}),
    ([["print"], "fail"], {STAYS}),
    ([["print"], ["wait"]], {STAYS}),
    (["continue", "continue", "print"], {STAYS}),
    (["continue", ["print"], "continue"], {STAYS}),
    (["continue", "wait"], set()),
    (["continue", "plain"], set()),
]


@pytest.mark.parametrize(("script", "expected"), SCRIPTS, ids=[str(script) for script, _ in SCRIPTS])
def test_what_is_reported(script, expected):
    assert cancel(sell(lambda ctx: call(ctx, script))) == expected
    assert done.count("refund") == 1
    assert done.count("void") == (script in (["print", "fail"], ["print", "wait"]))


@pytest.mark.parametrize("way", [map_children, spawn])
@pytest.mark.parametrize(
    ("script", "expected"),
    [(["print", "fail"], set()), (["continue", ["print"], ["wait"]], {STAYS, UNFINISHED})],
    ids=["undone", "left"],
)
def test_spawned_children_are_reported_like_called_ones(way, script, expected):
    stopped = {UNFINISHED} if way is map_children else set()
    assert cancel(sell(lambda ctx: way(ctx, script))) == expected - stopped


@pytest.mark.parametrize("way", [call, map_children, spawn])
@pytest.mark.parametrize("tree", [False, True])
@pytest.mark.parametrize("script", [["print"], ["continue", ["print"], ["wait"]]], ids=str)
def test_step_with_an_undo_leaves_only_unfinished_children(way, tree, script):
    expected = {UNFINISHED} if "wait" in str(script) and way is spawn and not tree else set()
    assert cancel(sell(lambda ctx: covered(ctx, way, script)), tree=tree) == expected
    assert done.index("void all") < done.index("refund")


def test_accident_of_a_child_inside_such_a_step_freezes_the_parent_until_it_is_fixed():
    tickets = deploy(lambda script: 1 / 0, kind="programs.tickets")
    handle = sell(lambda ctx: covered(ctx, lambda ctx, script: ctx.call(tickets, script), []))
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("paused", [])
    deploy(lambda script: do("ticket"), kind="programs.tickets")
    handle.unfreeze()
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("awaiting", ["ticket"])


def test_step_whose_undo_does_not_run_covers_nothing():
    handle = sell(lambda ctx: covered_if_finished(ctx, call, [["print"], "wait"]))
    assert cancel(handle, tree=True) == {STAYS}
    assert "its undo 'void_all' did not run" in reported()


def test_children_of_a_step_whose_undo_was_withdrawn_are_final():
    def keep(ctx):
        covered(ctx, call, ["print"])
        ctx.withdraw_undo(covered, ctx, call, ["print"])

    assert (cancel(sell(keep)), done) == (set(), ["refund"])


def test_child_whose_compensations_are_due_is_not_reported():
    handle = sell(lambda ctx: call(ctx, ["print", "wait"]))
    assert (cancel(handle, tree=True), sorted(done)) == (set(), ["refund", "void"])


def test_failed_child_whose_fork_holds_its_work_is_reported():
    handle = sell(lambda ctx: call(ctx, ["print", "wait"]))
    get_child(handle).fork(replace=True)
    drain()
    assert (cancel(handle), done) == ({STAYS}, ["refund"])


def test_failure_is_reported_like_a_cancellation():
    assert list_reports(start(lambda ctx: [charge(), call(ctx, ["print"]), ctx.fail("no")])) == {STAYS}


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_job_that_runs_no_compensation_reports_only_finished_work(is_withdrawn):
    def main(ctx):
        if is_withdrawn:
            charge()
            ctx.withdraw_undo(charge)
        call(ctx, ["print"])
        ctx.wait_signal("over")

    assert (cancel(start(main)), done) == ({STAYS}, [])


def test_report_is_shown_everywhere_once(admin_client):
    handle = sell(lambda ctx: call(ctx, ["print"]))
    handle.cancel()
    text = f"The work of child job {get_child(handle).id} (programs.child) stays"
    with pytest.warns(RuntimeWarning, match=f"Job {handle.id} needs attention.*'void_ticket'"):
        report = drain()
    shown = StringIO()
    call_command("belay_jobs", "show", str(handle.id), stdout=shown)
    page = admin_client.get(reverse("admin:belay_job_change", args=[handle.id])).content.decode()
    for place in (*report.missed_undos, repr(report), shown.getvalue(), page, reported()):
        assert text in place
    assert (len(report.missed_undos), drain().missed_undos) == (1, ())


def test_retry_of_the_cleanup_job_keeps_the_report():
    handle = sell(lambda ctx: spawn(ctx, [["print"], "wait"]), is_flaky=True)
    assert (cancel(handle), done) == ({STAYS, UNFINISHED}, [])
    get_child(handle).signal("never")
    drain()
    assert get_child(handle).refresh().state == "succeeded"
    drain(with_scheduled=True)
    assert (list_reports(handle), done) == ({STAYS, UNFINISHED}, ["refund"])
    assert reported().count(STAYS) == 1


def test_late_sweeper_keeps_the_report(clock):
    handle = sell(lambda ctx: call(ctx, ["print"]))
    cancel(handle)
    storage = storage_for_client().storage
    row = storage.get_job(handle.id)
    replace_missed_undos(storage, row, describe_missed_undos(row, storage.get_steps(row.id)), clock.now())
    assert list_reports(handle) == {STAYS}


def test_children_of_an_interrupted_spawn_are_found(monkeypatch):
    insert = ChildJobs._insert
    monkeypatch.setattr(ChildJobs, "_insert", lambda *args: [insert(*args), 1 / 0])
    assert cancel(sell(lambda ctx: spawn(ctx, ["print"]))) == {STAYS}


@pytest.mark.parametrize(("is_covered", "expected"), [(False, {DELETED}), (True, set())])
def test_pruned_descendants(clock, is_covered, expected):
    handle = sell(lambda ctx: covered(ctx, call, [["print"]]) if is_covered else call(ctx, [["print"]]))
    storage_for_client().storage.prune_jobs(
        RetentionPolicy({"succeeded": timedelta(0)}), now=clock.advance(1)
    )
    assert storage_for_client().storage.children(get_child(handle).id) == []
    assert cancel(handle) == expected


def test_failed_search_does_not_hold_back_the_compensations(monkeypatch):
    def read(*args):
        raise StorageError("too large")

    monkeypatch.setattr(child_work, "_read", read)
    assert (cancel(sell(lambda ctx: call(ctx, ["print"]))), done) == (set(), ["refund"])
    assert "could not be read" in reported()


@pytest.mark.parametrize(
    ("script", "reports"),
    [(["print", ["plain"]], {STAYS}), (["plain", ["print"]], {STAYS}), ([["plain"]], set())],
)
def test_erased_child_is_reported_only_if_work_stays(script, reports):
    handle = sell(lambda ctx: call(ctx, script))
    get_child(handle).erase_payload()
    assert (cancel(handle), done) == (reports, ["plain", "refund"])


def test_children_that_a_fork_keeps_are_reported_with_the_fork():
    handle = sell(lambda ctx: [call(ctx, ["print"]), do("point"), charge()])
    fork = handle.fork("do", replace=True)
    drain()
    assert (list_reports(handle), done.count("refund")) == (set(), 1)
    assert cancel(fork) == {STAYS}


def test_children_that_a_fork_starts_again_are_reported_with_the_original():
    handle = sell(lambda ctx: call(ctx, ["print"]))
    handle.fork("charge", replace=True)
    drain()
    assert list_reports(handle) == {STAYS}


class CountingStorage:
    def __init__(self, storage):
        self._storage, self.calls = storage, Counter()

    def __getattr__(self, name):
        self.calls[name] += 1
        return getattr(self._storage, name)


def test_each_batch_of_descendants_takes_two_reads(monkeypatch):
    monkeypatch.setattr(child_work, "BATCH", 4)
    handle = sell(lambda ctx: ctx.map_children("tickets", child, [{"script": [["print"]]}] * 8))
    storage = storage_for_client().storage
    counting = CountingStorage(storage)
    work = child_work.find_child_work(counting, storage.get_job(handle.id), storage.get_steps(handle.id))
    assert counting.calls == {"list_jobs": 4, "get_outlines": 4}
    assert "(programs.child) and 3 more stays" in work.describe()[0].text
