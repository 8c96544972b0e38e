"""Every action, on every kind and state of job, through every interface. Preview, result and history must agree."""

import json
import re
from datetime import timedelta
from io import StringIO

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command

from django_belay import bulk, client, conf
from django_belay._actions import selections
from django_belay._api import control
from django_belay.db import storage_for_client
from django_belay.inspection.waiting import wait_for_index
from django_belay.management.mcp_server import Tools
from django_belay.storage.base import JobFilter
from django_belay.testing import drain, simulated_time
from tests.admin.action_subjects import SUBJECTS, TABLE, last_child, run
from tests.admin.helpers import act, confirm

ARGUMENTS = {"reschedule": {"at": timedelta(0)}, "move": {"priority": 7}}
FLAGS = {"reschedule": ["--at=now"], "move": ["--to-priority=7"]}
FORM_DATA = {"move": {"priority": 7}}


def belay_jobs(action, *arguments):
    """Return the IDs that the command reports as changed, and its warnings."""
    out, err = StringIO(), StringIO()
    call_command(
        "belay_jobs",
        action,
        *map(str, arguments),
        *FLAGS.get(action, ()),
        "--format=json",
        stdout=out,
        stderr=err,
    )
    return {one["id"]: one["reason"] for one in json.loads(out.getvalue())["jobs"]}, err.getvalue()


def list_done(reasons):
    return {pk for pk, reason in reasons.items() if reason is None}


def through_command(browser, action, ids, is_risky):
    preview, early_warning = belay_jobs(action, *ids, "--dry-run")
    result, warning = belay_jobs(action, *ids)
    assert result == preview
    if len(ids) == 1:
        assert [f"Warning: Job {ids[0]}: " in text for text in (early_warning, warning)] == [is_risky] * 2
    return list_done(result)


def through_python(browser, action, ids, is_risky):
    name, arguments = {"erase": "erase_payload"}.get(action, action), ARGUMENTS.get(action, {})
    preview, _ = belay_jobs(action, *ids, "--dry-run")
    if len(ids) == 1:
        results = [getattr(client, name)(ids[0], **arguments)]
    else:
        results = getattr(bulk, name)(bulk.where(ids=ids), **arguments)
    # A function for one job returns no result for the copies that it erases.
    expected = preview if len(ids) > 1 or action != "erase" else {ids[0]: preview[ids[0]]}
    assert {result.job_id: result.reason for result in results} == expected
    return list_done(preview)


def read_history(ids):
    entries = sorted(map(int, LogEntry.objects.filter(object_id__in=ids).values_list("object_id", flat=True)))
    assert len(entries) == len(set(entries))
    return set(entries)


def list_copies(ids):
    return [row.id for row in storage_for_client().storage.find_copies(ids)]


def through_mcp(browser, action, ids, is_risky):
    def call(**options):
        output = getattr(Tools("admin"), f"{action}_jobs")(ids, **options)
        return {one["job_id"]: one["reason"] for one in json.loads(output)["jobs"]}

    preview, _ = belay_jobs(action, *ids, "--dry-run")
    result = call()
    if is_risky:
        assert not list_done(result)
        result = call(confirm=True)
    assert list_done(result) == list_done(preview) == read_history(ids)
    return list_done(result)


def through_admin(browser, action, ids, is_risky):
    name = {"reschedule": "run_now"}.get(action, action)
    page = act(browser, name, ids=ids)
    button = re.search(r'class="default" value="\D*(\d+)', page.content.decode())
    if button is None:
        return set()
    if "confirm" in page.context["form"].fields and len(ids) == 1:  # The page asks, and nobody has checked.
        return set()
    report = confirm(browser, name, page, **FORM_DATA.get(action, {}))
    changed = read_history(ids + (list_copies(ids) if action == "erase" else []))
    assert int(button[1]) == sum(map(int, re.findall(r"\d+", report[0]))) == len(changed)
    browser.cookies.pop("messages", None)
    return changed


INTERFACES = {
    "command": through_command,
    "python": through_python,
    "admin": through_admin,
    "mcp": through_mcp,
}
CASES = [
    pytest.param(
        action,
        interface,
        is_group,
        id=f"{action}-{name}-{'group' if is_group else 'id'}",
        marks=()
        if is_group and (name, action) in {("command", "cancel"), ("admin", "retry")}
        else pytest.mark.release,
    )
    for action in TABLE
    for name, interface in INTERFACES.items()
    for is_group in (True, False)
    if name != "mcp" or action in ("retry", "cancel")
]


@pytest.fixture
def subjects(db):
    with simulated_time():
        found = {name: create() for name, create in SUBJECTS.items()}
        conf.clock().advance(1)
        wait_for_index()
        yield found


def read_rows(ids):
    return {row.id: row for row in storage_for_client().storage.list_jobs(JobFilter(ids=ids), limit=len(ids))}


@pytest.mark.first_case
@pytest.mark.parametrize(("action", "interface", "is_group"), CASES)
def test_preview_result_and_history_agree(admin_client, subjects, action, interface, is_group):
    safe, risky = (set(names.split()) for names in TABLE[action])
    ids, names = list(subjects.values()), {pk: name for name, pk in subjects.items()}
    before = read_rows(ids)
    if is_group:
        reported = interface(admin_client, action, ids, False)
    else:
        reported = {pk for one in ids for pk in interface(admin_client, action, [one], names[one] in risky)}
    expected = safe if is_group else safe | risky
    if action == "erase":  # The cleanup jobs of the erased jobs are erased too.
        copies = reported - names.keys()
        assert copies
        assert copies <= set(list_copies(sorted(reported)))
        reported -= copies
    assert {names[pk] for pk in reported} == expected
    changed = {names[pk] for pk, row in read_rows(ids).items() if row != before[pk]}
    # Erasing a job twice changes nothing. Its workflow cancels a doomed job again, which adds an error.
    assert changed - {"erased", "doomed"} == expected - {"erased", "doomed"}


@pytest.mark.release
def test_plan_of_a_cancellation_counts_undos_and_unfinished_children(subjects):
    out, waiting, parent = StringIO(), subjects["waiting"], subjects["parent"]
    call_command("belay_jobs", "cancel", str(waiting), str(parent), "--dry-run", stdout=out)
    assert out.getvalue().splitlines() == [
        f"Job {waiting}: cancel would be done: runs 1 undo",
        f"Job {parent}: cancel would be done: leaves 1 child job unfinished",
        "2 would be done, 0 skipped",
        "In total, this runs 1 undo and leaves 1 child job unfinished.",
    ]


@pytest.mark.release
@pytest.mark.parametrize("tree", [False, True])
def test_parents_are_cancelled_before_their_children(db, monkeypatch, tree):
    """Otherwise a worker could fail a parent for its cancelled child."""

    def run_and_work(*arguments):
        results = run_action(*arguments)
        drain()
        return results

    run_action = control.run
    parents = [run("child:wait") for _ in range(2)]
    monkeypatch.setattr(selections, "BATCH", 1)
    monkeypatch.setattr(control, "run", run_and_work)
    results = bulk.cancel(bulk.where(kind="table.job"), tree=tree)
    assert [result.done for result in results] == [True] * 4
    assert [client.get(pk).state for pk in parents] == ["cancelled"] * 2


@pytest.mark.release
def test_group_erase_keeps_a_result_that_a_cleanup_will_read(db):
    client.cancel(parent := run("child: spawn_on_cancel"))
    results = bulk.erase_payload(bulk.where(ids=[parent, last_child(parent)]))
    assert [result.code for result in results] == ["side_effect"] * 2


@pytest.mark.release
def test_admin_says_why_a_group_dismissal_skips_a_cancelled_cleanup(admin_client):
    SUBJECTS["cancelled_cleanup"]()
    wait_for_index()
    page = act(admin_client, "dismiss", group="kind=$cleanup:table.job", **{"from": "failures"})
    assert "cleanup" in " ".join(map(str, page.context["skipped"]))


@pytest.mark.release
def test_children_of_an_erased_job_are_not_taken_for_its_cleanup(db):
    client.cancel(parent := run("charge spawn wait"))  # It hasn't waited for the child, which runs on.
    drain()
    assert client.erase_payload(parent).done
    assert bulk.cancel(bulk.where(ids=[last_child(parent)]))[0].done
