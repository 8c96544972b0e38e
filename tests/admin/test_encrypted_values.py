"""The job's page and ``belay_jobs show`` have an encrypted job's values if the process has the key."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_belay import approvals, job, step
from django_belay.admin.detail.queries import load_payload_text
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain, override_belay
from tests.project_kind import ADMIN

pytestmark = pytest.mark.django_db

VALUES = [f"secret {name}" for name in ("step", "event", "value", "signal", "message", "reply", "result")]
STEP, EVENT, PUBLISHED, SIGNAL, MESSAGE, REPLY, RESULT = VALUES
UNREAD, PROMPT = "an unread secret", "Pay the secret account?"


@step
def load() -> str:
    return STEP


@job(kind="secret.values", encrypted=True)
def work(ctx, text: str):
    load(), ctx.emit(EVENT), ctx.publish(PUBLISHED), ctx.wait_signal("go")
    ctx.reply(ctx.receive(), REPLY)
    approvals.request(PROMPT)
    return RESULT


@pytest.fixture
def handle():
    handle = work.enqueue("a secret argument")
    handle.signal("go", SIGNAL), handle.send(MESSAGE), handle.send(UNREAD)
    drain()
    return handle


def finish(handle):
    approvals.approve(handle.id, by="ann")
    drain()


def get_page(admin_client, path):
    wait_for_index()
    response = admin_client.get(f"{ADMIN}belay/{path}")
    assert response.status_code == 200
    return response.content.decode()


def show(handle, *arguments):
    wait_for_index()
    call_command("belay_jobs", "show", str(handle.id), *arguments, stdout=(output := StringIO()))
    return output.getvalue()


def test_pages(handle, admin_client):
    assert PROMPT in get_page(admin_client, "approval/")
    finish(handle)
    page = get_page(admin_client, f"job/{handle.id}/change/")
    assert [text for text in [*VALUES, UNREAD, PROMPT] if text not in page] == []
    assert "a secret argument" not in page
    with override_belay(ENCRYPTION_KEYS=[bytes(32)]):
        page = get_page(admin_client, f"job/{handle.id}/change/")
    assert "secret " not in page
    assert "Encrypted. This value cannot be viewed" in page


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("source", "name", "expected"),
    [
        ("result", "", RESULT),
        ("step", "load#1", STEP),
        ("event", "1", EVENT),
        ("signal", "job:{} go", SIGNAL),
    ],
)
def test_full_value(handle, source, name, expected):
    finish(handle)
    wait_for_index()
    assert load_payload_text(handle.id, source, name.format(handle.id)) == expected


@pytest.mark.first_case
@pytest.mark.parametrize("arguments", [(), ("--format", "json")])
def test_command(handle, arguments):
    finish(handle)
    expected = [STEP, EVENT, SIGNAL, MESSAGE, RESULT, *([] if arguments else [PUBLISHED])]
    assert [text for text in expected if text not in show(handle, *arguments)] == []
    with override_belay(ENCRYPTION_KEYS=[]):
        assert [text for text in VALUES if text in show(handle, *arguments)] == []
