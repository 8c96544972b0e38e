"""A step that started without a result is named on its job and in the preview of a fork, for as long as it matters."""

import json
import shlex
from contextlib import suppress
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_belay import client, current_step, step
from django_belay.exceptions import LeaseLost
from django_belay.problems import find_problems, missed_undos
from django_belay.testing import drain
from tests.admin.helpers import act
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, done, fail_once, finish, reported, start

pytestmark = pytest.mark.release

clock = programs.clock


@step
def remove():
    pass


def request(error=None):
    if error:
        raise error


rent = step(name="rent", undo=remove, no_effect_on=PermissionError)(request)
reserve = step(name="reserve", undo=remove, undo_unfinished=True)(request)
plain = step(name="plain")(request)


@step(undo=remove, max_attempts=1)
def flaky(key=None):
    fail_once(key)


def run(*words):
    output = StringIO()
    call_command(*map(str, words), stdout=output, stderr=StringIO())
    return output.getvalue()


def list_warned():
    return [one.key.rpartition(":")[2] for one in find_problems() if one.key.startswith("diverged:")]


def fail_jobs(count):
    main = deploy(lambda ctx: flaky(ctx.id), give_up_on=OSError)
    handles = [main.enqueue() for _ in range(count)]
    drain()
    return handles


def test_dismissal_and_a_successful_retry_end_the_problem_of_their_job_only():
    dismissed, retried, other = handles = fail_jobs(3)
    assert list_warned() == [str(handle.id) for handle in handles]
    assert f"belay_jobs dismiss {dismissed.id}" in reported()
    client.dismiss(dismissed.id)
    retried.retry()
    assert list_warned() == [str(retried.id), str(other.id)]
    assert "did not run" in run("belay_jobs", "show", retried.id)
    assert (finish(retried), list_warned()) == ("succeeded", [str(other.id)])
    assert "did not run" not in run("belay_jobs", "show", retried.id)


def test_dismissed_job_that_fails_again_is_reported_again():
    handle = start(lambda: rent(TimeoutError), give_up_on=OSError)
    client.dismiss(handle.id)
    handle.retry()
    assert list_warned() == []
    assert (finish(handle), list_warned()) == ("failed", [str(handle.id)])


def test_warning_ends_once_a_retry_has_the_result_and_undoes_it():
    handle = start(lambda ctx: [flaky(), ctx.fail("no")], give_up_on=OSError)
    assert list_warned() == [str(handle.id)]
    handle.retry()
    assert (finish(handle), list_warned()) == ("failed", [])


def test_warning_of_a_cancelled_job_names_a_command_that_ends_it():
    handle = start(lambda: flaky())
    handle.cancel()
    drain()
    run(*shlex.split(reported().partition("run: ")[2]))
    assert list_warned() == []


def test_clearing_the_divergences_of_a_kind_ends_its_missed_undos():
    other = deploy(lambda: rent(TimeoutError), kind="programs.other", give_up_on=OSError).enqueue()
    fail_jobs(2)
    command = ("belay_signal", "clear", "$diverged", "programs.main")
    assert ("would be cleared" in run(*command, "--dry-run"), len(list_warned())) == (True, 3)
    assert ("cleared" in run(*command), list_warned()) == (True, [str(other.id)])
    with pytest.raises(CommandError, match="No signal"):
        run(*command)
    assert (client.clear_signal("$diverged", "programs.other"), list_warned()) == (True, [])


def test_many_jobs_are_counted(monkeypatch):
    monkeypatch.setattr(missed_undos, "MAX_LISTED", 1)
    first, second, _ = fail_jobs(3)
    assert list_warned() == [str(first.id), "more"]
    assert "2 more programs.main jobs need attention" in reported()
    client.dismiss(first.id)
    assert list_warned() == [str(second.id), "more"]


def preview(handle, *flags):
    return json.loads(run("belay_jobs", "fork", handle.id, "--dry-run", "--format=json", *flags))["repeats"]


def unanswered(name, undo):
    return (
        f"step {name} (it has no result but may have had an effect, and gets a new idempotency key; {undo})"
    )


@pytest.mark.parametrize(
    ("function", "error", "expected"),
    [
        (rent, TimeoutError, [unanswered("rent#2", "not undone")]),
        (reserve, TimeoutError, [unanswered("reserve#2", "already undone")]),
        (plain, TimeoutError, [unanswered("plain#2", "not undone")]),
        (rent, PermissionError, []),
    ],
)
def test_fork_preview_names_an_unanswered_step(function, error, expected):
    assert preview(start(lambda: [do(1), function(error)], give_up_on=OSError)) == expected


def test_fork_preview_names_a_caught_failure_only_if_the_fork_repeats_it():
    def main(ctx):
        with suppress(TimeoutError):
            plain(TimeoutError)
        do(1)

    handle = start(main)
    assert preview(handle, "--from-step=do") == ["step do#2 (not undone)"]
    assert preview(handle, "--from-step=plain")[1:] == [unanswered("plain#1", "not undone")]


def test_fork_preview_names_a_step_that_waits_for_its_next_attempt():
    handle = start(lambda: step(backoff=[60])(request)(TimeoutError))
    assert preview(handle, "--replace") == [unanswered("request#1", "not undone")]


def test_fork_preview_warns_of_a_dead_worker(clock):
    handle = start(lambda: plain(LeaseLost), max_attempts=1)
    clock.advance(3600)
    assert finish(handle) == "failed"
    assert "when its worker died" in preview(handle)[0]


def test_fork_preview_names_the_step_that_a_dead_worker_took_a_key_for(clock):
    @step
    def send():
        done.append(current_step().idempotency_key)
        raise LeaseLost

    handle = start(lambda: send(), max_attempts=1)
    clock.advance(3600)
    assert (finish(handle), preview(handle)) == ("failed", [unanswered("send#1", "not undone")])


def test_fork_preview_omits_the_former_name_of_a_moved_call():
    handle = start(lambda: flaky())
    deploy(lambda ctx: [do(1), flaky(), ctx.wait_signal("other")])
    assert (finish(handle), preview(handle)) == ("awaiting", ["wait for signal other"])


def test_admin_and_advice_name_the_unanswered_step(admin_client):
    handle = start(lambda: [rent(), rent(TimeoutError)], give_up_on=OSError)
    page = act(admin_client, "fork", ids=handle.id).content.decode()
    for text in (page, run("belay_jobs", "show", handle.id)):  # The MCP server lists the same commands.
        assert unanswered("rent#2", "not undone") in text
