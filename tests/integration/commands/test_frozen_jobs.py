"""Text that people read calls a job "frozen". Machine-readable output keeps the stored state, and filters take both."""

import pytest

from django_belay import bulk, client, queues
from django_belay.failures import count_retrying
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.testing import drain
from tests.integration.api import frozen_mismatches_helpers as mismatches
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import deploy, do, later, start
from tests.integration.commands.jobs_helpers import as_json, command

clock = mismatches.clock


@pytest.fixture
def frozen():
    handle = later.using(unique="one").enqueue("a")
    handle.freeze()
    wait_for_index()
    return handle


def test_text_says_frozen(frozen):
    for arguments in (
        ("belay_jobs", "list"),
        ("belay_jobs", "show", frozen.id),
        ("belay_jobs", "retry", frozen.id),
        ("belay_jobs", "retry", frozen.id, "--dry-run"),
        ("belay_enqueue", "programs.later", "--input", '{"what": "a"}', "--unique", "one"),
        ("belay_stats",),
    ):
        text = command(*arguments)
        assert ("frozen" in text, "paused" in text) == (True, False), text


def test_json_keeps_the_stored_state(frozen):
    assert as_json("belay_jobs", "list")["jobs"][0]["state"] == "paused"
    assert as_json("belay_jobs", "retry", frozen.id)["jobs"][0]["reason"] == "state is paused"
    assert as_json("belay_stats")["queues"][0]["paused"] == 1


def test_queue_is_still_paused():
    queues.pause("default")
    assert "paused" in command("belay_queue", "list")


def test_parent_counts_frozen_children():
    queues.pause("idle")
    parent = start(lambda ctx: ctx.call(later.using(queue="idle"), "a"))
    client.list_jobs(parent_id=parent.id)[0].freeze()
    assert "1 frozen" in command("belay_jobs", "show", parent.id)


@pytest.mark.parametrize("name", ["frozen", "paused"])
def test_filters_take_both_names(frozen, name):
    later.enqueue("ready")
    assert [one.id for one in client.list_jobs(states=[name])] == [frozen.id]
    assert bulk.count(bulk.where(states=[name])) == 1
    for more in (), ("--search", "a"), ("--state", "retrying"):
        assert [one["id"] for one in as_json("belay_jobs", "list", "--state", name, *more)["jobs"]] == [
            frozen.id
        ]
    assert as_json("belay_jobs", "unfreeze", "--state", name)["done"] == 1


def list_failing():
    wait_for_index()
    return [problem.text for problem in find_problems() if problem.key.startswith("failing:")]


def test_unfrozen_job_is_not_retrying_until_it_fails_again():
    handle = mismatches.break_job(max_attempts=6)
    assert (handle.state, handle.job.attempt) == ("paused", 5)
    handle.unfreeze()
    assert list_failing() == []
    handle.reschedule(60)
    assert (list_failing(), count_retrying()) == ([], {})
    handle.reschedule(0)
    while_running = []
    deploy(lambda ctx: [while_running.append(list_failing()), mismatches.buy(ctx)])
    drain()
    assert (handle.refresh().state, while_running) == ("succeeded", [[]])


def test_job_that_an_error_froze_is_not_retrying_once_unfrozen():
    handle = deploy(lambda ctx: [mismatches.charge(), 1 / 0], max_attempts=6).enqueue()
    mismatches.run_all()
    assert handle.refresh().state == "paused"
    handle.unfreeze()
    assert list_failing() == []


def test_job_that_an_operator_froze_during_its_retries_is_still_retrying(clock):
    handle = deploy(lambda ctx: [do("a"), 1 / 0], max_attempts=9).enqueue()
    for _ in range(3):
        drain()
        clock.advance(5)
    handle.freeze()
    handle.unfreeze()
    assert list_failing() == ["1 programs.main job is retrying after errors."]
