"""What a project gets without any setting."""

from __future__ import annotations

import threading
from typing import Any

import pytest
from django.core.checks import run_checks
from django.test import override_settings

from django_belay import conf
from django_belay.engine.options import WorkerOptions
from django_belay.problems.alerts import watch_problems
from django_belay.testing import override_belay

ADMINS = [("Ada", "ada@example.org")]
STRICT_JOURNAL = {"BACKEND": conf.JOURNAL, "OPTIONS": {"directory": "var/belay", "profile": "strict"}}


def read(**belay: Any) -> conf.Settings:
    config, problems = conf.read(belay)
    assert problems == []
    return config


def find_alert_warnings(*, deploy: bool) -> dict[str, str]:
    messages = run_checks(tags=["belay"], include_deployment_checks=deploy)
    found = [message for message in messages if message.id in ("belay.W031", "belay.W032")]
    assert len(found) <= len({message.id for message in found})
    return {str(message.id): message.msg for message in found}


@override_settings(BELAY={}, ADMINS=ADMINS)
def test_steps_are_retried_logs_are_stored_and_problems_are_mailed() -> None:
    for options in (conf.worker_options(), WorkerOptions()):
        assert (options.step_defaults, options.job_logs) == ({"max_attempts": 3, "wait_in_place": 5}, True)
    assert conf.get().alerts is not None


@override_settings(ADMINS=ADMINS)
def test_each_can_be_turned_off() -> None:
    config = read(STEP_DEFAULTS={"max_attempts": None, "wait_in_place": None}, JOB_LOGS=False, ALERTS=False)
    assert (config.step_defaults, config.job_logs, config.alerts) == ({}, False, None)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, {"max_attempts": 3, "wait_in_place": 5}),
        ({"max_attempts": 7}, {"max_attempts": 7, "wait_in_place": 5}),
        ({"give_up_on": KeyError}, {"max_attempts": 3, "wait_in_place": 5, "give_up_on": (KeyError,)}),
        ({"wait_in_place": None}, {"max_attempts": 3}),
    ],
)
def test_step_defaults_merge_by_key(given: dict[str, Any], expected: dict[str, Any]) -> None:
    belay = {"STEP_DEFAULTS": dict(given)}
    assert conf.read(belay)[0].step_defaults == expected
    assert belay == {"STEP_DEFAULTS": given}


def test_invalid_step_defaults_are_reported() -> None:
    [problem] = conf.read({"STEP_DEFAULTS": 3})[1]
    assert str(problem).startswith('BELAY["STEP_DEFAULTS"] must be a dictionary')


@override_settings(BELAY={}, ADMINS=[], ALLOWED_HOSTS=["*"])
def test_default_alerts_need_admins_and_warn_only_for_a_deployment() -> None:
    assert conf.get().alerts is None
    assert find_alert_warnings(deploy=False) == {}
    assert find_alert_warnings(deploy=True) == {
        "belay.W031": "Nobody gets alerts about problems with jobs, because ADMINS is empty."
    }
    with override_settings(ADMINS=ADMINS):
        assert conf.get().alerts is not None
        assert find_alert_warnings(deploy=False) == {}
        assert list(find_alert_warnings(deploy=True)) == ["belay.W032"]
        with override_settings(ALLOWED_HOSTS=["shop.example.org"]):
            assert find_alert_warnings(deploy=True) == {}
    with override_belay(ALERTS=False):
        assert find_alert_warnings(deploy=True) == {}


@override_settings(BELAY={}, ADMINS=[])
def test_worker_does_not_look_for_problems_without_admins() -> None:
    before = set(threading.enumerate())
    with watch_problems(None):  # type: ignore[arg-type]
        assert set(threading.enumerate()) <= before


@pytest.mark.parametrize("deploy", [False, True])
@pytest.mark.parametrize(
    ("alerts", "expected"),
    [(True, ["belay.W031", "belay.W032"]), ({"HANDLER": "builtins.print"}, ["belay.W032"])],
)
def test_explicit_alerts_are_on_without_admins(alerts: object, expected: list[str], deploy: bool) -> None:
    with override_settings(BELAY={"ALERTS": alerts}, ADMINS=[], ALLOWED_HOSTS=["*"]):
        assert conf.get().alerts is not None
        assert list(find_alert_warnings(deploy=deploy)) == expected


@override_settings(ADMINS=ADMINS)
def test_strict_journal_gets_no_feature_that_it_lacks() -> None:
    config = read(STORAGE=STRICT_JOURNAL)
    assert (config.step_defaults, config.job_logs, config.alerts) == ({}, False, None)
