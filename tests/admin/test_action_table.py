"""Every action, on every kind and state of job, through every interface. Preview, result and history must agree."""

import json
import re
from datetime import timedelta
from io import StringIO

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command

from django_belay import bulk, client, conf
from django_belay.db import storage_for_client
from django_belay.inspection.waiting import wait_for_index
from django_belay.management.mcp_server import Tools
from django_belay.storage.base import JobFilter
from django_belay.testing import simulated_time
from tests.admin.action_subjects import SUBJECTS, TABLE
from tests.admin.helpers import act, confirm, signed_state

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
        results = [getattr(client.get(ids[0]), name)(**arguments)]
    else:
        results = getattr(bulk, name)(bulk.where(ids=ids), **arguments)
    assert {result.job_id: result.reason for result in results} == preview
    return list_done(preview)


def read_history(ids):
    entries = sorted(map(int, LogEntry.objects.filter(object_id__in=ids).values_list("object_id", flat=True)))
    assert len(entries) == len(set(entries))
    return set(entries)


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
    assert signed_state(page)
    report = confirm(browser, name, page, **FORM_DATA.get(action, {}))
    changed = read_history(ids)
    assert (
        int(button[1]) == sum(map(int, re.findall(r"\d+", report[-2 if report[1:] else 0]))) == len(changed)
    )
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
    assert {names[pk] for pk in reported} == expected
    changed = {names[pk] for pk, row in read_rows(ids).items() if row != before[pk]}
    # Erasing a job twice changes nothing. Its workflow cancels a doomed job again, which adds an error.
    assert changed - {"erased", "doomed"} == expected - {"erased", "doomed"}


def test_plan_of_a_cancellation_counts_undos_and_unfinished_children(subjects):
    out, waiting, parent = StringIO(), subjects["waiting"], subjects["parent"]
    call_command("belay_jobs", "cancel", str(waiting), str(parent), "--dry-run", stdout=out)
    assert out.getvalue().splitlines() == [
        f"Job {waiting}: cancel would be done: runs 1 undo",
        f"Job {parent}: cancel would be done: leaves 1 child job unfinished",
        "2 would be done, 0 skipped",
        "In total, this runs 1 undo and leaves 1 child job unfinished.",
    ]
