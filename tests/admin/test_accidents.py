"""The problem, the job's page and ``belay_jobs show`` explain a job that an accident froze."""

import html
import re
from io import StringIO

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.problems import find_problems
from django_belay.testing import drain
from tests.admin.helpers import act, confirm, page_text
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import belay_jobs, charge, down, run, ship
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import deploy, done

pytestmark = pytest.mark.release

clock, outage = programs.clock, accidents.outage

COMMAND = "belay_jobs unfreeze --auto-frozen --kind programs.main"


def list_frozen_problems():
    wait_for_index()
    return [problem for problem in find_problems() if problem.key.startswith("mismatch:")]


def calls_child(ctx):
    charge()
    ctx.call(deploy(lambda: ship(), "programs.child"))


def test_problem_groups_jobs_by_cause_and_has_none_of_their_data(clock):
    def names_steps(ctx):
        charge()
        ctx.step(f"ship to Jane Doe {ctx.id}", lambda: {}[f"Jane Doe {ctx.id}"])

    for function in (accidents.buy, names_steps, calls_child):
        run(function)
        run(function)
    problems = list_frozen_problems()
    own = "job’s give_up_on, so that it fails the job and undoes its work."
    childs = "give_up_on of the child job that raised it, so that both jobs fail and their work is undone."
    causes = {
        "A child job failed with ConnectionError.": childs,
        "It raised KeyError.": own,
        "Step 'ship' raised ConnectionError.": own,
    }
    assert sorted(problem.text for problem in problems) == [
        f"2 programs.main jobs are frozen instead of failed, because they have work to undo. {cause} "
        f"Fix the cause, and then run: {COMMAND} (An expected error belongs in the {option})"
        for cause, option in causes.items()
    ]
    assert max(problem.last_incident for problem in problems) == clock.now()


def test_link_of_the_problem_resumes_the_group_and_its_children(admin_client):
    group = [run(calls_child), run(calls_child)]
    wait_for_index()
    overview = admin_client.get(reverse("admin:belay_overview")).content.decode()
    query = html.unescape(re.search(r'\?(state=mismatched[^"]*)"', overview)[1])
    down.clear()
    assert confirm(admin_client, "unfreeze", act(admin_client, "unfreeze", query=query)) == [
        "2 jobs were unfrozen."
    ]
    drain()
    assert ([one.refresh().state for one in group], done.count("ship")) == (["succeeded"] * 2, 2)
    assert list_frozen_problems() == []


def test_page_and_command_say_what_happened_and_what_to_do(admin_client):
    handle = run(calls_child)
    shown = belay_jobs("show", handle.id)
    page = html.unescape(page_text(admin_client.get(reverse("admin:belay_job_change", args=[handle.id]))))
    sentences = (
        "Frozen instead of failed, because it has work to undo.",
        "A child job failed with ConnectionError.",
        "Fix the cause, and then unfreeze the job.",
        "It then retries the failed child jobs that it waits for.",
        "An expected error belongs in the give_up_on of the child job",
        "Cancelling it runs its compensations.",
    )
    for text in (shown, page):
        assert re.search(".*".join(map(re.escape, sentences)), " ".join(text.split())), text
        assert "doesn't match" not in text
    assert re.search(r"manage\.py (belay_jobs .*)", shown)[1] == COMMAND


def test_advice_after_a_refund_by_hand_leads_to_the_step_and_warns_of_a_second_refund(caplog):
    def refunds_by_hand(ctx):
        charge()
        try:
            ship()
        except ConnectionError:
            programs.do("refund")  # Not the undo itself, after which a retry would be refused.
            raise

    handle = run(refunds_by_hand)
    [problem] = list_frozen_problems()
    assert problem.text.endswith(f"names the step and says how to resume such jobs: {COMMAND}")
    assert f"retry ID for each of: {handle.id}" in belay_jobs(*COMMAND.split()[1:])
    assert ("An exception handler called a step" in caplog.text, "--auto-frozen" in caplog.text) == (
        True,
        False,
    )
    assert "cancelling or failing the job repeats that work" in belay_jobs("show", handle.id)


def pays_after_failure(ctx):
    failure = None
    try:
        ship()
    except ConnectionError as error:
        failure = error
    ctx.call(programs.later, "pay")
    raise failure


@pytest.mark.parametrize("is_child", [False, True])
def test_advice_does_not_say_to_unfreeze_if_that_would_not_help(is_child):
    child = deploy(pays_after_failure, "programs.child")

    def main(ctx):
        charge()
        ctx.call(child) if is_child else pays_after_failure(ctx)

    handle = run(main)
    [problem] = list_frozen_problems()
    assert problem.text.endswith("Open each job to see how to finish it.")
    shown = belay_jobs("show", handle.id)
    assert "change the code to handle the failure" in " ".join(shown.split())
    assert re.findall(r"manage\.py belay_jobs (\w+)", shown) == ["show"] * is_child + ["cancel"]


@pytest.mark.parametrize(("query", "count"), [("", 2), ("?kind=programs.main", 2), ("?kind=other", 0)])
def test_failures_page_leads_to_frozen_jobs(admin_client, query, count):
    run()
    run()
    programs.later.enqueue("by an operator").freeze()
    wait_for_index()
    page = admin_client.get(reverse("admin:belay_failure_changelist") + query)
    assert ("No failures need attention." in page_text(page)) == (not count)
    assert ("2 jobs are frozen by a mismatch or an error" in page_text(page)) == bool(count)
    assert len(admin_client.get(page.context["frozen_url"]).context["cl"].result_list) == count


def test_auto_frozen_selects_the_jobs_that_a_worker_froze():
    handle, other = run(), programs.later.enqueue("by an operator")
    other.freeze()
    wait_for_index()
    assert [job.pk for job in Job.objects.auto_frozen()] == [handle.id]
    call_command("belay_jobs", "unfreeze", "--auto-frozen", stdout=StringIO())
    assert (handle.refresh().state, other.refresh().state) == ("ready", "paused")
