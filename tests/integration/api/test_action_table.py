"""Every interface offers each action in ``contract/actions.py``, or deliberately leaves it out."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest

from django_belay import bulk, client
from django_belay.admin.actions.definitions import ACTIONS as ADMIN_ACTIONS
from django_belay.contract.actions import ACTIONS, Action, Cancel, Retry
from django_belay.management.commands import belay_mcp
from django_belay.models import Job
from django_belay.storage.base import writes
from tests.admin.action_subjects import TABLE
from tests.app import jobs

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.parametrize("action", ACTIONS, ids=lambda action: action.name),
]

ARGUMENTS: dict[str, dict[str, Any]] = {"reschedule": {"at": timedelta(0)}, "move": {"priority": 1}}
FORM_DATA = {"confirm": False, "reason": "", "queue": None, "priority": 1}
COMMAND_NAMES = {"erase_payload": "erase"}
ADMIN_NAMES = {"erase_payload": "erase", "reschedule": "run_now"}


def assert_applies(action: type[Action], call: Callable[[int], object]) -> None:
    """Check that calling ``call`` with a job's ID applies the action to that job."""
    job_id = jobs.echo.enqueue(1).id
    with mock.patch.object(writes, "control", wraps=writes.control) as run:
        call(job_id)
    assert [(type(call.args[1]), list(call.args[2])) for call in run.call_args_list] == [(action, [job_id])]


def test_client_has_a_function(action: type[Action]) -> None:
    assert action.name in client.__all__
    assert_applies(action, lambda pk: getattr(client, action.name)(pk, **ARGUMENTS.get(action.name, {})))


def test_bulk_has_a_function_that_acts_even_if_its_result_is_unused(action: type[Action]) -> None:
    assert action.name in bulk.__all__
    function = getattr(bulk, action.name)
    assert_applies(action, lambda pk: function(bulk.where(ids=[pk]), **ARGUMENTS.get(action.name, {})))


def test_the_table_has_a_row_for_the_command(action: type[Action]) -> None:
    assert COMMAND_NAMES.get(action.name, action.name) in TABLE


def test_admin_has_an_action(action: type[Action]) -> None:
    in_admin = ADMIN_ACTIONS[ADMIN_NAMES.get(action.name, action.name)]
    assert in_admin.permission == action.permission
    assert action.permission in dict(Job._meta.permissions)
    assert in_admin.effects.keys() - in_admin.conditions.keys() == action.states
    assert (type(in_admin.build(FORM_DATA)), in_admin.perform) == (action, None)


def test_mcp_offers_only_retry_and_cancel(action: type[Action]) -> None:
    """An assistant gets the actions that repair failures, and none that rearranges or erases jobs."""
    assert (action.name in belay_mcp.ACTIONS) == (action in (Retry, Cancel))
