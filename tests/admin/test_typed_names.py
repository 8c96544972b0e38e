"""Whitespace around the signal names and keys that operators type."""

from __future__ import annotations

from io import StringIO

import pytest
from django.core.management import call_command
from django.test import Client

from django_belay import client
from django_belay.inspection.waiting import wait_for_index
from tests.admin.helpers import act, insert, run_action, signed_state
from tests.integration.manual_worker import park

pytestmark = pytest.mark.django_db


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("awaited", "typed"), [("paid", "paid "), ("paid", "\u00a0paid\u200b"), ("paid ", "paid ")]
)
def test_signal_name_is_trimmed_unless_the_job_uses_it(
    admin_client: Client, awaited: str, typed: str
) -> None:
    job_id = insert()
    park(awaited)
    wait_for_index()
    run_action(admin_client, "signal", job_id, name=typed, payload="1")
    assert client.get(job_id).state == "ready"
    assert [signal.name for signal in client.signals(job_id)] == [awaited]
    run_action(admin_client, "clear_signal", job_id, name=typed)
    assert client.signals(job_id) == []


@pytest.mark.parametrize("name", [" ", " $steer"])
def test_trimmed_signal_name_is_validated(admin_client: Client, name: str) -> None:
    page = act(admin_client, "signal", ids=insert())
    page = act(admin_client, "signal", run=signed_state(page), name=name, payload="1")
    assert list(page.context["form"].errors) == ["name"]


def test_command_trims_scopes_names_and_keys() -> None:
    job_id, out = insert(), StringIO()
    call_command("belay_signal", "send", " order:7 ", "paid ", stdout=out)
    assert [signal.name for signal in client.signals("order:7")] == ["paid"]
    for key in ("once", "once "):
        call_command("belay_signal", "message", str(job_id), "--key", key, stdout=out)
    assert out.getvalue().endswith("The key was already used.\n")
