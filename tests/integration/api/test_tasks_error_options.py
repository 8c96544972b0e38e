"""Which errors of a Django task are retried."""

from __future__ import annotations

import pkgutil
from typing import Any

import django
import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ObjectDoesNotExist

pytest.importorskip("django.tasks" if django.VERSION >= (6, 0) else "django_tasks")

from django_belay import client
from django_belay.checks import check_belay
from django_belay.exceptions import RetryAfter
from django_belay.registry import registry
from django_belay.tasks_backend import BelayBackend, _run
from django_belay.testing import drain
from tests.integration import manual_worker
from tests.integration.api.tasks_backend_helpers import BACKEND, takes_extras

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task

pytestmark = pytest.mark.django_db

NO_USER = "django.contrib.auth.models.User.DoesNotExist"
NO_GROUP = "django.contrib.auth.models.Group.DoesNotExist"
NO_OBJECT = "django.core.exceptions.ObjectDoesNotExist"


def fail(path: str) -> None:
    raise pkgutil.resolve_name(path)()


@pytest.fixture
def define(settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that makes ``fail()`` a task until the test ends."""
    registry.load()
    monkeypatch.setattr(registry, "_by_kind", dict(registry._by_kind))
    monkeypatch.setattr(_run, "_tasks", dict(_run._tasks))

    def define(options: dict[str, Any], **task_options: Any) -> Any:
        settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": options}}
        return task(**task_options)(fail)

    return define


def run(failing: Any, *paths: str) -> list[str]:
    """Return the state of a task after it raised each of these errors once."""
    ids = [int(failing.enqueue(path).id) for path in paths]
    drain()
    jobs = [client.get(job_id).job for job_id in ids]
    assert [job.attempt for job in jobs] == [1] * len(paths)
    return [job.state for job in jobs]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("options", "states"),
    [
        ({}, ["failed", "failed", "failed"]),
        ({"timeout": 60}, ["failed", "failed", "failed"]),
        ({"max_attempts": 20}, ["ready", "ready", "ready"]),
        ({"backoff": [60]}, ["ready", "ready", "ready"]),
        ({"give_up_on": NO_OBJECT}, ["failed", "failed", "ready"]),
        ({"give_up_on": ObjectDoesNotExist}, ["failed", "failed", "ready"]),
        ({"give_up_on": [NO_USER, KeyError]}, ["failed", "ready", "failed"]),
        ({"retry_on": (NO_GROUP, "builtins.LookupError")}, ["failed", "ready", "ready"]),
        ({"retry_on": [NO_OBJECT], "give_up_on": [User.DoesNotExist]}, ["failed", "ready", "failed"]),
    ],
)
def test_options_decide_which_errors_are_retried(
    define: Any, options: dict[str, Any], states: list[str]
) -> None:
    assert run(define(options), NO_USER, NO_GROUP, "builtins.KeyError") == states
    assert not [message for message in check_belay() if message.id == "belay.E013"]


@pytest.mark.parametrize("attempts", [3, 20])
def test_call_asks_for_retries(define, attempts):
    failing = define({})
    assert run(failing.using(max_attempts=attempts), NO_USER) == ["ready"]
    assert run(failing, NO_USER) == ["failed"]


@pytest.mark.parametrize(("options", "state"), [({}, "failed"), ({"max_attempts": 20}, "ready")])
def test_task_that_is_enqueued_by_its_kind(define, options, state):
    handle = client.enqueue_job(define({}).module_path, {"args": [NO_USER]}, **options)
    drain()
    assert handle.refresh().state == state


def test_error_stays_final_if_the_default_changes(define, settings):
    handle = client.get(int(define({}).enqueue(NO_USER).id))
    settings.BELAY = {**settings.BELAY, "MAX_ATTEMPTS": 5}
    drain()
    assert handle.refresh().state == "failed"


def ask_to_wait() -> None:
    raise RetryAfter(60)


def test_task_runs_again_after_retry_after_and_a_crash(belay_clock, define):
    define({})
    handle = client.get(int(task(ask_to_wait).enqueue().id))
    manual_worker.claim()
    for attempt in (2, 3):
        for _ in ("to expire the lease", "to end the backoff"):
            if handle.refresh().job.attempt < attempt:
                belay_clock.advance(3600)
                drain()
        assert (handle.refresh().state, handle.job.attempt) == ("ready", attempt)


@takes_extras
def test_option_of_a_task_replaces_the_backends(define: Any) -> None:
    failing = define({"give_up_on": NO_OBJECT}, give_up_on=KeyError)
    assert run(failing, NO_USER, "builtins.KeyError") == ["ready", "failed"]


@pytest.mark.first_case
@pytest.mark.parametrize("path", ["shop.Missing", "KeyError", "", ".a.B", f"{NO_USER}x", "os.path.join"])
def test_invalid_path_is_reported_by_the_workers_check_and_by_the_task(define: Any, path: str) -> None:
    failing = define({"give_up_on": [path]})  # The path is not imported yet.
    [message] = [message for message in check_belay() if message.id == "belay.E013"]
    assert message.msg.startswith('TASKS["default"]["OPTIONS"]["give_up_on"]: ')
    assert repr(path) in message.msg
    result = failing.enqueue("builtins.KeyError")
    drain()
    job = client.get(int(result.id)).job
    assert job.state == "failed"
    assert message.msg in job.errors[0]["error"]


def test_value_that_is_neither_a_class_nor_a_path_is_reported() -> None:
    [message] = BelayBackend("other", {"OPTIONS": {"retry_on": [3]}}).check()
    assert message.id == "belay.E019"
    assert "retry_on" in message.msg
