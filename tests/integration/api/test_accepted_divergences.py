"""An operator accepts one divergence of one job, after seeing it. Nothing else is lifted."""

import re
from contextlib import suppress
from io import StringIO
from types import SimpleNamespace

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Group, Permission
from django.core.management import CommandError, call_command
from django.db import transaction

from django_belay import client, step
from django_belay.contract.outcome import DIFFERENCE, HANDLER_STEP
from django_belay.exceptions import ReplayDiverged, StepMismatch
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.acceptance import LOST_CALLBACK, find_refusal
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import cleanup_jobs, deploy, do, done, finish, last_error, later
from tests.project_kind import ADMIN, User

clock = programs.clock
ACTION = f"{ADMIN}belay/job/act/accept_divergence/"
TWICE = "name 'same' twice"


def repeats_names(ctx, names):
    for name in names:
        ctx.step(name, done.append, name)
    ctx.wait_signal("go")
    do("shipped")


def freeze(*names, function=repeats_names, **options):
    handle = deploy(function, **options).enqueue(names or ["same", "same"])
    run_until_frozen(handle)
    return handle


def run_until_frozen(handle):
    with pytest.raises(StepMismatch):
        drain(with_scheduled=True)
    assert handle.refresh().state == "paused"
    wait_for_index()


def run(*arguments):
    call_command("belay_jobs", *map(str, arguments), stdout=(output := StringIO()))
    return output.getvalue()


@pytest.mark.release
def test_only_that_divergence_of_that_job_is_accepted():
    first, second = freeze("same", "same", "other", "other"), freeze()
    assert client.accept_divergence(first.id).done
    run_until_frozen(first)
    assert "name 'other' twice" in last_error(first)
    assert first.accept_divergence().done
    assert (finish(first), second.refresh().state) == ("succeeded", "paused")
    assert done == ["same", "same", "other", "shipped"]


def test_fork_does_not_inherit_it():
    (handle := freeze()).accept_divergence()
    assert finish(handle) == "succeeded"
    run_until_frozen(handle.fork("do#1"))


def test_cleanup_of_the_job_passes_it_too():
    def main(ctx, names):
        try:
            repeats_names(ctx, names)
        finally:
            do("unlocked")

    (handle := freeze(function=main)).accept_divergence()
    drain()
    handle.cancel()
    drain()
    assert ([one.state for one in cleanup_jobs()], done) == (["succeeded"], ["same", "unlocked"])


def test_release_check_passes_it_and_still_finds_a_mismatch():
    def main(ctx, names):
        do("paid")
        repeats_names(ctx, names)

    (handle := freeze(function=main)).accept_divergence()
    drain()
    call_command("belay_replay", "--unfinished")
    deploy(lambda ctx, names: [do("other"), repeats_names(ctx, names)])
    assert "passed a different value" in handle.replay().difference
    deploy(lambda ctx, names: main(ctx, ["renamed"]))
    assert handle.replay().unread[0] == "same"


def test_release_check_passes_a_step_that_the_job_may_skip():
    def main(ctx, names):
        if not done:
            do("paid")
        ctx.wait_signal("go" if Group.objects.exists() else "first")

    handle = deploy(main).enqueue([])
    drain()
    Group.objects.create()
    handle.signal("first")
    run_until_frozen(handle)
    handle.accept_divergence()
    drain()
    assert handle.refresh().state == "awaiting"
    call_command("belay_replay", "--unfinished")


def wrap_errors(context, call_next):
    try:
        return call_next(context)
    except Exception as error:
        raise RuntimeError("The job failed.") from error


@override_belay(MIDDLEWARE=[f"{__name__}.wrap_errors"])
def test_divergence_that_middleware_wraps_can_be_accepted():
    handle = deploy(repeats_names).enqueue(["same", "same"])
    with suppress(RuntimeError):
        drain()
    assert (handle.refresh().state, len(handle.job.errors)) == ("paused", 1)
    assert handle.accept_divergence().done
    assert finish(handle) == "succeeded"


@pytest.mark.django_db(transaction=True)
def test_it_waits_for_the_commit():
    handle = freeze()
    with transaction.atomic():
        handle.accept_divergence()
        transaction.set_rollback(True)
    handle.unfreeze()
    run_until_frozen(handle)
    with transaction.atomic():
        result = handle.accept_divergence()
    assert (result.get().done, finish(handle)) == (True, "succeeded")


def test_step_mismatch_is_not_lifted():
    def main(ctx, names):
        repeats_names(ctx, names)
        ctx.wait_signal("end")

    (handle := freeze(function=main)).accept_divergence()
    finish(handle)
    deploy(lambda ctx, names: [do("paid again"), main(ctx, names)])
    handle.signal("end")
    run_until_frozen(handle)
    assert handle.accept_divergence().reason == "it is not frozen by a divergence"
    assert (handle.refresh().state, done) == ("paused", ["same", "shipped"])


def moves_an_enqueue(ctx, is_new):
    if not is_new:
        later.enqueue("once")
    do("packed")
    if is_new:
        later.enqueue("once")
    do("shipped")
    ctx.wait_signal("go")


def enqueues_a_former_child(ctx, is_new):
    later.enqueue("once") if is_new else ctx.call(later, "once")
    ctx.wait_signal("go")


@pytest.mark.parametrize("main", [moves_an_enqueue, enqueues_a_former_child])
def test_call_that_may_stand_for_a_finished_one_is_refused(main):
    handle = deploy(lambda ctx: main(ctx, False)).enqueue()
    drain()
    deploy(lambda ctx: main(ctx, True))
    handle.signal("go")
    run_until_frozen(handle)
    assert handle.accept_divergence().reason == "continuing may repeat a finished call"
    assert done.count("once") == 1


@step(undo=do)
def charge(what):
    done.append("charged")


@step(max_attempts=1)
def ship():
    raise ConnectionError


def test_freeze_after_a_handler_is_not_lifted():
    def main(ctx):
        charge("refunded")
        if Group.objects.exists():
            return
        try:
            ship()
        except ConnectionError:
            ctx.call(later, "refunded by hand")
            raise

    handle = deploy(main).enqueue()
    drain(with_scheduled=True)
    assert handle.accept_divergence().reason == "it is not frozen by a divergence"
    # Returning early would report the refunded order as a success.
    Group.objects.create()
    handle.unfreeze()
    with pytest.raises(ReplayDiverged):
        drain()
    assert "may have undone its work" in handle.accept_divergence().reason
    assert (handle.refresh().state, done) == ("paused", ["charged", "refunded by hand"])


def test_job_that_an_operator_froze_is_left_alone():
    (handle := later.enqueue("a")).freeze()
    assert (bool(handle.accept_divergence()), handle.refresh().state) == (False, "paused")


@pytest.mark.django_db(transaction=True)
def test_command_shows_the_divergence_and_asks(monkeypatch):
    handle = freeze()
    assert f"belay_jobs accept_divergence {handle.id}" in run("show", handle.id)
    for typed, message in [("", "use --no-input"), ("no\n", "Nothing was changed")]:
        monkeypatch.setattr("sys.stdin", StringIO(typed))
        with pytest.raises(CommandError, match=message):
            run("accept_divergence", handle.id)
    assert handle.refresh().state == "paused"
    monkeypatch.setattr("sys.stdin", StringIO(" Yes \n"))
    assert TWICE in run("accept_divergence", handle.id)
    assert finish(handle) == "succeeded"
    assert re.search(f"Divergence.*{TWICE}.*An operator accepted this", run("show", handle.id))
    with pytest.raises(CommandError, match="not frozen by a divergence"):
        run("accept_divergence", handle.id, "--no-input")


def confirm(browser, handle):
    """Open the confirmation page, and return its text and the data that its form posts."""
    page = browser.post(ACTION, {"ids": handle.id})
    return page.text, {"run": page.context["run"], "seen": page.context["form"]["seen"].value()}


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_admin_accepts_only_the_divergence_that_it_showed(admin_client):
    handle = freeze("same", "same", "other", "other")
    job_page = f"{ADMIN}belay/job/{handle.id}/change/"
    assert "Accept divergence" in admin_client.get(job_page).text
    text, data = confirm(admin_client, handle)
    assert "used the step name" in text
    assert f'name="seen" value="{data["seen"]}"' in text
    _, other_tab = confirm(admin_client, handle)
    admin_client.post(ACTION, data)
    run_until_frozen(handle)
    assert "diverged in another way" in admin_client.post(ACTION, other_tab, follow=True).text
    assert handle.refresh().state == "paused"
    admin_client.post(ACTION, confirm(admin_client, handle)[1])
    assert finish(handle) == "succeeded"
    wait_for_index()
    page = admin_client.get(job_page).text
    assert (page.count("An operator accepted this"), "Accept divergence" in page) == (2, False)
    assert [entry.change_message for entry in LogEntry.objects.all()] == ["Divergence accepted."] * 2


@pytest.mark.django_db(transaction=True)
def test_admin_needs_one_job_and_the_permission_to_unfreeze(client, admin_client):
    first, second = freeze(), freeze()
    assert admin_client.post(ACTION, {"ids": [first.id, second.id]}).status_code == 400
    assert admin_client.post(ACTION, {"query": ""}).status_code == 400
    user = User.objects.create(username="viewer", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=["view_job", "retry_job"]))
    client.force_login(user)
    assert client.post(ACTION, {"ids": first.id}).status_code == 403


def test_lost_callback_can_be_accepted_after_a_handler_has_stopped_the_job():
    difference = f"Step 'mail#3' {LOST_CALLBACK} raised OSError."
    errors = [
        {HANDLER_STEP: "alert"},
        {"type": "django_belay.exceptions.ReplayDiverged", DIFFERENCE: difference},
    ]
    assert find_refusal(SimpleNamespace(state="paused", errors=errors)) is None
