"""System checks."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core.checks import CheckMessage, run_checks
from django.db import ConnectionHandler
from django.test import override_settings

import django_belay
from django_belay import Unique, checks, job, registry, steps
from django_belay._api import cron_job
from django_belay.checks import check_belay
from django_belay.databases import with_belay_index
from django_belay.registry import Chunk, Debounce, Registry
from tests.unit.checks_helpers import check_settings


@pytest.fixture
def empty_registry(monkeypatch: pytest.MonkeyPatch) -> Registry:
    fresh = Registry()
    for module in (registry, checks, cron_job):
        monkeypatch.setattr(module, "registry", fresh)
    monkeypatch.setattr("django_belay.jobs.registry", fresh)
    return fresh


def test_project_has_no_errors() -> None:
    assert [message for message in run_checks() if str(message.id).startswith("belay.E")] == []


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize(
    ("belay", "id"),
    [
        ({"QEUES": {}}, "belay.E002"),
        ({"PROCESSES": 0}, "belay.E003"),
        ({"STORAGE": {"BACKEND": "redis"}}, "belay.E004"),
        ({"STORAGE": {"OPTIONS": {"databse": "x"}}}, "belay.E005"),
        ({"STORAGE": {"OPTIONS": {"database": "nowhere"}}}, "belay.E006"),
        ({"BUSY_POLL": 2, "IDLE_POLL": 1}, "belay.E008"),
        ({"CRONS": {"a": {}}}, "belay.E010"),
        ({"CRONS": {"a": {"expression": "@dayly", "kind": "x"}}}, "belay.E011"),
        ({"CRONS": {"a": {"expression": "@daily", "kind": "x", "timezone": "Mars"}}}, "belay.E011"),
        ({"CRONS": {"a": {"expression": "@hourly", "kind": "x", "options": {"color": 1}}}}, "belay.E011"),
        ({"QUEUES": {"a": {"rate": {"allowed": 1}}}}, "belay.E003"),
        ({"QUEUES": {"a": {"rate": {"allowed": 1, "period": 60, "estimate": 2}}}}, "belay.E003"),
        ({"ENCRYPTION_KEYS": [b""]}, "belay.E012"),
        ({"CLOCK": "tests.nowhere.Clock"}, "belay.E013"),
        ({"CRONS": {"a": {"expression": "@daily", "kind": "no.such"}}}, "belay.W004"),
    ],
)
def test_invalid_setting_is_reported_with_a_hint(belay: dict[str, Any], id: str) -> None:
    messages = check_settings(**belay)
    assert id in messages
    assert all(message.hint for message in messages.values())


def test_step_with_unsupported_return_type(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "definitions", [], raising=False)
    exec("@step\ndef price() -> int: ...", {"step": steps.step})
    assert "belay.E014" not in check_settings()
    exec("@step\ndef load() -> complex: ...", {"step": steps.step})
    assert "The return type of" in check_settings()["belay.E014"].msg


@pytest.mark.parametrize("annotation", ["Path", "list[Path]", "Path | None"])
def test_path_annotation_points_to_the_rule_about_files(
    monkeypatch: pytest.MonkeyPatch, annotation: str
) -> None:
    monkeypatch.setattr(steps, "definitions", [], raising=False)
    exec(f"@step\ndef download() -> {annotation}: ...", {"step": steps.step, "Path": Path})
    assert "Sharing a temporary file between steps" in check_settings()["belay.E014"].msg


def test_shared_resource_with_different_rate_periods() -> None:
    """Usage is counted per period, so these queues would not share the limit."""

    def queues(*periods: int) -> dict[str, Any]:
        rates = [{"allowed": 5, "period": period, "resource": "llm"} for period in periods]
        return {f"q{number}": {"rate": rate} for number, rate in enumerate(rates)}

    message = check_settings(QUEUES=queues(60, 60, 3600))["belay.E064"]
    assert message.is_serious()
    assert "'q0' and 'q2'" in message.msg
    assert "belay.E064" not in check_settings(QUEUES=queues(60, 60))


@pytest.mark.usefixtures("empty_registry")
def test_schedule_is_validated_against_its_job() -> None:
    @job(kind="shop.digest")
    def digest(days: int) -> None: ...

    def error_text(**entry: Any) -> str:
        message = check_settings(CRONS={"a": {"expression": "@hourly", "kind": "shop.digest", **entry}})[
            "belay.E011"
        ]
        return f"{message.msg} {message.hint}"

    assert 'BELAY["CRONS"]["a"]["expression"]' in error_text(expression="61 * * * *", input={"days": 1})
    assert "five fields" in error_text(expression="* * *", input={"days": 1})
    assert 'BELAY["CRONS"]["a"]["timezone"]' in error_text(timezone="Europe/Berlim", input={"days": 1})
    assert 'BELAY["CRONS"]["a"]["options"]' in error_text(options={"priority": "high"}, input={"days": 1})
    assert 'BELAY["CRONS"]["a"]["input"]' in error_text(input={"days": "many"})
    assert 'BELAY["CRONS"]["a"]["input"]' in error_text()
    assert "digest() takes days: int" in error_text()
    assert "Did you mean 'priority'? Correct" in error_text(options={"prority": 1}, input={"days": 1})
    good = {
        "expression": "0 8 * * 1-5",
        "kind": "shop.digest",
        "input": {"days": 7},
        "timezone": "Europe/Berlin",
    }
    assert "belay.E011" not in check_settings(CRONS={"a": good})


@pytest.mark.usefixtures("empty_registry")
def test_schedule_with_an_unconfigured_queue() -> None:
    @job(kind="shop.digest")
    def digest(days: int) -> None: ...

    def ids(queue: object) -> set[str]:
        entry = {
            "expression": "@hourly",
            "kind": "shop.digest",
            "input": {"days": 1},
            "options": {"queue": queue},
        }
        return set(check_settings(QUEUES={"default": 1, "mail": 1}, CRONS={"a": entry}))

    assert ids("post") - ids("mail") == {"belay.W003"}
    assert "belay.E011" in ids(["post"])


def test_setting_must_be_a_dictionary() -> None:
    with override_settings(BELAY=["QUEUES"]):
        assert next(message.id for message in check_belay() if "E" in str(message.id)[6:]) == "belay.E001"


def test_database_must_be_postgresql(monkeypatch: pytest.MonkeyPatch) -> None:
    from django.db import connections

    monkeypatch.setattr(connections["default"], "vendor", "sqlite")
    assert "sqlite" in check_settings(STORAGE={"BACKEND": "django_belay.storage.postgres"})["belay.E007"].msg
    monkeypatch.setattr(connections["default"], "vendor", "mysql")
    assert "mysql" in check_settings()["belay.E007"].msg


def test_foreign_key_constraint_on_job(monkeypatch: pytest.MonkeyPatch) -> None:
    from django_belay.models import Step

    assert "belay.W013" not in check_settings()
    monkeypatch.setattr(Step._meta.get_field("job"), "db_constraint", True)
    assert "Step.job" in check_settings()["belay.W013"].msg


@pytest.mark.usefixtures("empty_registry")
def test_separate_database_needs_the_router(monkeypatch: pytest.MonkeyPatch) -> None:
    from django.db import connections

    monkeypatch.setitem(connections.settings, "belay_other", connections.settings["default"])
    messages = check_settings(STORAGE={"OPTIONS": {"database": "belay_other"}})
    assert set(messages) == {"belay.W001", "belay.W002"}
    with override_settings(DATABASE_ROUTERS=["django_belay.routers.BelayRouter"]):
        assert set(check_settings(STORAGE={"OPTIONS": {"database": "belay_other"}})) == {"belay.W001"}
    with override_settings(DATABASE_ROUTERS=[_CatchAllRouter(), "django_belay.routers.BelayRouter"]):
        assert "Move" in str(
            check_settings(STORAGE={"OPTIONS": {"database": "belay_other"}})["belay.W002"].hint
        )
    del connections["belay_other"]


class _CatchAllRouter:
    """A router that sends every model to the default database."""

    def db_for_read(self, model: type[Any], **hints: Any) -> str:
        return "default"


JOURNAL = {"BACKEND": "django_belay.storage.journal", "OPTIONS": {"directory": "/srv/belay"}}
ROUTER = "django_belay.routers.BelayRouter"


@pytest.mark.usefixtures("empty_registry")
def test_journal_index_database_and_router(monkeypatch: pytest.MonkeyPatch) -> None:
    def check_with(directory: str | None, *routers: str) -> set[str]:
        databases: dict[str, dict[str, Any]] = {"default": {"ENGINE": "django.db.backends.sqlite3"}}
        if directory is not None:
            databases = with_belay_index(databases, directory)
        handler = ConnectionHandler(databases)
        monkeypatch.setattr("django_belay.inspection.connection.connections", handler)
        with override_settings(DATABASE_ROUTERS=list(routers)):
            return {code for code in check_settings(STORAGE=JOURNAL) if code >= "belay.W010"}

    assert check_with(None, ROUTER) == set()
    assert check_with("/srv/other", ROUTER) == {"belay.W011"}
    assert check_with("/srv/belay") == {"belay.W012"}
    assert check_with("/srv/belay", ROUTER) == set()


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize("storage", [JOURNAL, {"OPTIONS": {"database": "default"}}])
def test_invalid_setting_is_reported_with_the_router_installed(
    storage: dict[str, Any],
) -> None:
    with override_settings(DATABASE_ROUTERS=[ROUTER], BELAY={"STORAGE": storage, "PROCESSES": 0}):
        found_ids = {message.id for message in run_checks(databases=["default"])}
    assert "belay.E003" in found_ids


def check_journal(tmp_path: Path, **options: Any) -> dict[str, CheckMessage]:
    storage = {"BACKEND": JOURNAL["BACKEND"], "OPTIONS": {"directory": tmp_path / "belay", **options}}
    return {code: message for code, message in check_settings(STORAGE=storage).items() if code < "belay.W010"}


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize(
    ("options", "id", "expected"),
    [
        ({"profile": "loose"}, "belay.E003", "'loose'"),
        ({"durability": "perhaps"}, "belay.E003", "'perhaps'"),
        ({"directory": "/dev/null/belay"}, "belay.E020", "/dev/null is not a directory"),
        ({"directory": "/dev/shm/belay"}, "belay.E021", "tmpfs"),
        ({"transaction_alias": "nowhere"}, "belay.E022", "nowhere"),
        ({"durability": "write"}, "belay.W006", "loses power"),
    ],
)
def test_journal_options_are_checked_without_opening_it(
    tmp_path: Path, options: dict[str, Any], id: str, expected: str
) -> None:
    messages = check_journal(tmp_path, **options)
    assert expected in str(messages[id].msg)
    assert messages[id].hint
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("empty_registry")
def test_strict_profile_refuses_retry_for(tmp_path: Path) -> None:
    job(kind="patient", retry_for="1h")(lambda: None)
    assert "belay.E070" not in check_journal(tmp_path)
    assert "'patient'" in str(check_journal(tmp_path, profile="strict")["belay.E070"].msg)


@pytest.mark.usefixtures("empty_registry")
def test_password_is_masked_in_a_url_used_as_an_alias(tmp_path: Path) -> None:
    url = "postgresql://shop:hunter2@db/shop"
    for message in (
        check_settings(STORAGE={"OPTIONS": {"database": url}})["belay.E006"],
        check_journal(tmp_path, transaction_alias=url)["belay.E022"],
    ):
        assert "postgresql://shop:***@db/shop" in str(message.msg)


@pytest.mark.usefixtures("empty_registry")
def test_world_writable_journal_directory(tmp_path: Path) -> None:
    (tmp_path / "belay").mkdir()
    assert "belay.W009" not in check_journal(tmp_path, validated_filesystem=True)
    (tmp_path / "belay").chmod(0o777)
    assert "world-writable" in str(check_journal(tmp_path, validated_filesystem=True)["belay.W009"].msg)


@pytest.mark.usefixtures("empty_registry")
def test_journal_directory_owned_by_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory's owner can replace its contents regardless of their permissions."""
    (tmp_path / "belay").mkdir()
    if os.geteuid() == 0:
        os.chown(tmp_path / "belay", 777, 777)
        assert "belay.W009" not in check_journal(tmp_path, validated_filesystem=True)
    owner = (tmp_path / "belay").stat().st_uid
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    message = check_journal(tmp_path, validated_filesystem=True)["belay.W009"]
    assert f"is owned by user {owner}" in str(message.msg)


@pytest.mark.usefixtures("empty_registry")
def test_journal_owner_cannot_be_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    good = {"validated_filesystem": True}
    assert "belay.W007" not in check_journal(tmp_path, **good)
    monkeypatch.setitem(sys.modules, "uwsgi", sys)
    assert "embedded in uwsgi" in str(check_journal(tmp_path, **good)["belay.W007"].msg)
    assert "belay.W007" not in check_journal(tmp_path, auto_serve=False, **good)
    assert "belay.W007" not in check_journal(tmp_path, dedicated_owner=True, **good)
    monkeypatch.delitem(sys.modules, "uwsgi")
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    assert "DJANGO_SETTINGS_MODULE is not set" in str(check_journal(tmp_path, **good)["belay.W007"].msg)


def test_deploy_check_warns_that_a_strict_journal_is_written_after_commit() -> None:
    strict = {**JOURNAL, "OPTIONS": {**JOURNAL["OPTIONS"], "profile": "strict"}}
    with override_settings(BELAY={"STORAGE": strict}):
        [message] = [
            issue for issue in run_checks(include_deployment_checks=True) if issue.id == "belay.W008"
        ]
    assert "after the commit" in str(message.msg)
    assert "belay.W008" not in check_settings(STORAGE=strict)


def test_with_belay_index_leaves_other_databases_unchanged() -> None:
    databases: dict[str, dict[str, Any]] = {"default": {"ENGINE": "x"}, "belay": {"ENGINE": "mine"}}
    with pytest.raises(ValueError, match="alias 'belay' is already in use"):
        with_belay_index(databases, "/srv/belay")
    both = with_belay_index(databases, "/srv/belay", alias="jobs")
    assert {alias: both[alias] for alias in databases} == databases
    assert both["jobs"]["NAME"] == "/srv/belay/index.sqlite3"
    assert "jobs" not in databases
    assert with_belay_index(both, "/srv/belay", alias="jobs") == both


@pytest.mark.usefixtures("empty_registry")
def test_jobs_are_checked() -> None:
    @job(kind="a", queue="other")
    def unserved(ctx: Any) -> None: ...

    @job(kind="b", encrypted=True)
    def encrypted(ctx: Any) -> None: ...

    @job(kind="c", on_failure="no.such")
    def failing(ctx: Any) -> None: ...

    @job(kind="d", isolation="process")
    async def isolated(ctx: Any) -> None: ...

    @job(kind="e", chunk=Chunk(size=5))
    def chunked(ctx: Any, items: list[Any]) -> None: ...

    @job(kind="f")
    def unsupported(ctx: Any, connection: Registry) -> None: ...

    ids = {f"belay.E01{n}" for n in (4, 5, 6, 7, 8)} | {"belay.W003"}
    assert set(check_settings(QUEUES={"default": 1})) == ids


@pytest.mark.usefixtures("empty_registry")
def test_unconfigured_queue_is_reported_once_for_all_its_jobs() -> None:
    for kind in "edcba":
        job(kind=kind, queue="mail" if kind < "e" else "post")(lambda: None)
    with override_settings(BELAY={"QUEUES": {"default": 1}}):
        messages = [issue.msg for issue in check_belay() if issue.id == "belay.W003"]
    assert messages == [
        "Queue 'mail' is used by jobs 'a', 'b', 'c' and 1 more, but is not in BELAY[\"QUEUES\"].",
        "Queue 'post' is used by job 'e', but is not in BELAY[\"QUEUES\"].",
    ]


def test_queue_must_be_an_integer_or_a_dictionary() -> None:
    message = check_settings(QUEUES={"default": [10]})["belay.E003"]
    assert message.msg == 'BELAY["QUEUES"]["default"] has the invalid value [10].'
    assert message.hint == "Use an integer (the concurrency per process) or a dictionary of options."


def test_rate_must_be_a_dictionary() -> None:
    with override_settings(BELAY={"QUEUES": {"ai": {"rate": 100}}}):
        [message] = [issue for issue in check_belay() if issue.id == "belay.E003"]
    assert message.msg == 'BELAY["QUEUES"]["ai"]["rate"] must be a dictionary, got 100.'
    assert '{"allowed": 100, "period": 60}' in str(message.hint)


def test_every_check_id_is_documented() -> None:
    root = Path(django_belay.__file__).parent
    source = "".join(path.read_text() for path in root.rglob("*.py"))
    defined = set(re.findall(r'"(?:belay\.)?([EW]\d{3})"', source))
    page = (root.parent / "docs" / "reference" / "checks.md").read_text()
    assert defined == set(re.findall(r"`belay\.([EW]\d{3})`", page))


def test_schedule_without_a_kind_is_reported_once() -> None:
    added = check_settings(CRONS={"a": {"expression": "@hourly"}}).keys() - check_settings().keys()
    assert added == {"belay.E010"}


def takes_upload(upload_id: int, error: str) -> None: ...
def takes_wrong_type(job_id: str) -> None: ...
def takes_some(ctx: Any, kind: str, error: str, copies: int = 1) -> None: ...


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize(
    ("handler", "problem"),
    [(takes_upload, "missing upload_id"), (takes_wrong_type, "expected str, got int"), (takes_some, None)],
)
def test_failure_handler_that_cannot_be_called(handler: Any, problem: str | None) -> None:
    job(kind="a.main", on_failure=job(kind="a.handler")(handler))(lambda upload_id: None)
    message = check_settings().get("belay.E040")
    assert message is None if problem is None else message and message.is_serious() and problem in message.msg


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize(
    ("options", "is_reported"),
    [
        ({"backoff": lambda: 1}, True),
        ({"backoff": lambda attempt, cap=1: 1}, False),
        ({"unique": lambda order: ""}, True),
        ({"serial": lambda order_id, /: ""}, True),
        ({"debounce": Debounce(1, key=lambda order: "")}, True),
        ({"partition_key": lambda ctx: ""}, True),
        ({"unique": lambda order_id, other=1, **rest: "", "partition_key": "{order_id}".format}, False),
    ],
)
def test_option_that_cannot_be_called(options: dict[str, Any], is_reported: bool) -> None:
    job(kind="a.main", **options)(lambda ctx, order_id, copies=1: None)
    assert ("belay.E041" in check_settings()) is is_reported


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ({"unique": "order_id"}, "lambda order_id: f'a.main:{order_id}'"),
        ({"unique": Unique("order_id", within="1h")}, "lambda order_id:"),
        (
            {"serial": "shop-{shop.pk}-{order_id:05}"},
            "lambda shop, order_id: f'shop-{shop.pk}-{order_id:05}'",
        ),
        ({"debounce": Debounce(1, key="order-%(order_id)s")}, "lambda order_id:"),
        ({"partition_key": "shop"}, "lambda shop:"),
        ({"serial": "order_id"}, "lambda order_id: f'order_id:{order_id}'"),
        ({"unique": "shop-sync", "serial": "{billing}:lock", "partition_key": "ctx"}, None),
        ({"unique": True, "serial": "order-{order_id}".format}, None),
    ],
)
def test_constant_key_that_names_a_parameter(options: dict[str, Any], hint: str | None) -> None:
    main = job(kind="a.main", **options)(lambda ctx, order_id, shop=None: None)
    main.using(partition_key="order_id")  # This key may be data.
    message = check_settings().get("belay.E043")
    assert message is None if hint is None else message and hint in message.hint


@pytest.mark.usefixtures("empty_registry")
def test_setting_or_step_option_that_cannot_be_called(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = f"{__name__}.takes_wrong_type", f"{__name__}.takes_upload"
    monkeypatch.setattr(steps, "definitions", [])
    assert "belay.E041" not in check_settings(MIDDLEWARE=[two], ALERTS={"HANDLER": one})
    for belay in (
        {"MIDDLEWARE": [one]},
        {"META": [one]},
        {"ALERTS": {"HANDLER": two}},
        {"BACKOFF": takes_upload},
    ):
        assert check_settings(**belay)["belay.E041"].is_serious()
    steps.step(cost=takes_upload)(takes_some)
    assert "The cost of step 'takes_some'" in check_settings()["belay.E041"].msg
