"""The advice about a mismatch is not to roll back if jobs have run under both versions, or if an outage may be the cause."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_belay import next_call_was, step
from django_belay.exceptions import StepMismatch
from django_belay.problems import find_problems
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, finish, later, start

clock = programs.clock


@step
def check():
    pass


def release(calls):
    return start(lambda ctx: [calls(ctx), ctx.wait_signal("go")])


def get_advice(handle, error=StepMismatch):
    """Wake a job so that it freezes, and return the texts of its problem and of its page."""
    with pytest.raises(error):
        finish(handle)
    assert handle.refresh().state == "paused"
    output = StringIO()
    call_command("belay_jobs", "show", str(handle.id), stdout=output)
    [problem] = [one for one in find_problems() if one.key.startswith("mismatch:")]
    return problem.text, " ".join(output.getvalue().split())


def assert_advises_rollback(handle):
    for text in get_advice(handle):
        assert "Roll back or fix the code" in text
        assert "both versions" not in text


CHANGES = {
    "added step": (lambda ctx: do(1), lambda ctx: [check(), do(1)]),
    "removed step": (lambda ctx: [check(), do(1)], lambda ctx: do(1)),
    "removed last step": (lambda ctx: [do(1), check()], lambda ctx: do(1)),
    "swapped steps": (lambda ctx: [do(1), check()], lambda ctx: [check(), do(1)]),
    "added child job": (lambda ctx: do(1), lambda ctx: [ctx.call(later, 1), do(1)]),
}


@pytest.mark.first_case
@pytest.mark.parametrize("change", CHANGES)
def test_next_call_was_comes_first_if_a_newer_job_is_unfinished(change):
    old, new = map(release, CHANGES[change])
    for text in get_advice(old):
        assert f"both versions of the code: job {new.id} " in text
        assert "Roll back or fix" not in text
        assert text.index("next_call_was()") < text.index("roll back")


@pytest.mark.release
def test_rollback_is_advised_if_the_newer_jobs_have_finished():
    old, new = map(release, CHANGES["added step"])
    assert finish(new) == "succeeded"
    assert_advises_rollback(old)


@pytest.mark.release
def test_rollback_is_advised_if_the_other_jobs_are_older_or_on_another_branch():
    branch, _, old = (release(calls) for calls in (lambda ctx: ctx.call(later, 1), *[lambda ctx: do(1)] * 2))
    deploy(lambda ctx: [check(), do(1)])
    assert_advises_rollback(old)
    assert branch.refresh().state == "awaiting"


def test_rollback_is_advised_if_the_other_job_may_have_branched_on_an_argument():
    main = deploy(lambda ctx, is_large: [is_large and check(), do(1), ctx.wait_signal("go")])
    small, large = main.enqueue(False), main.enqueue(True)
    drain()
    deploy(lambda ctx, is_large: [check(), do(1), ctx.wait_signal("go")])
    problem, page = get_advice(small)
    for text in problem, page:
        assert "Roll back or fix the code" in text
        assert "both versions" not in text
    assert f"Job {large.id} has other arguments" in page


def test_rollback_is_advised_for_other_arguments_which_next_call_was_cannot_tell_apart():
    old, _ = release(lambda ctx: do(1)), release(lambda ctx: do(2))
    assert_advises_rollback(old)


@pytest.mark.release
def test_advice_after_a_rollback_finishes_the_jobs_of_both_versions():
    before, after = CHANGES["added step"]
    old, new = release(before), release(after)
    deploy(lambda ctx: [before(ctx), ctx.wait_signal("go")])
    assert all(f"job {old.id} " in text for text in get_advice(new))
    deploy(lambda ctx: [next_call_was(do) or check(), do(1), ctx.wait_signal("go")])
    new.unfreeze()
    drain()
    assert (finish(old), new.refresh().state) == ("succeeded", "succeeded")


@pytest.mark.release
def test_advice_about_an_error_before_the_recorded_calls_does_not_blame_the_code(caplog):
    down = set()

    def sync(ctx):
        if down:
            raise ConnectionError
        do(1)
        ctx.wait_signal("go")

    handle = start(sync)
    down.add("tokens")
    for text in (*get_advice(handle, ConnectionError), caplog.messages[-1]):
        assert "Fix the cause, and then" in text
        assert "doesn't match" not in text
        assert "roll" not in text.lower()
    down.clear()
    call_command("belay_jobs", "unfreeze", str(handle.id), stdout=StringIO())
    assert finish(handle) == "succeeded"
