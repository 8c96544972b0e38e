"""System checks: each id once, each with a hint."""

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
from django_belay import checks, job, registry
from django_belay._api import cron_job
from django_belay.checks import check_belay
from django_belay.databases import with_belay_index
from django_belay.registry import Chunk, Registry


@pytest.fixture
def empty_registry(monkeypatch: pytest.MonkeyPatch) -> Registry:
    """A registry that the test fills."""
    fresh = Registry()
    for module in (registry, checks, cron_job):
        monkeypatch.setattr(module, "registry", fresh)
    monkeypatch.setattr("django_belay.jobs.registry", fresh)
    return fresh


def found(**belay: Any) -> dict[str, CheckMessage]:
    """Messages by id."""
    with override_settings(BELAY=belay):
        return {str(message.id): message for message in check_belay()}


def test_the_tests_own_settings_pass() -> None:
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
        ({"CRONS": {"a": {"expression": "@daily", "kind": "x", "options": {"color": 1}}}}, "belay.E011"),
        ({"QUEUES": {"a": {"rate": {"allowed": 1}}}}, "belay.E003"),
        ({"QUEUES": {"a": {"rate": {"allowed": 1, "period": 60, "estimate": 2}}}}, "belay.E003"),
        ({"ENCRYPTION_KEYS": [b""]}, "belay.E012"),
        ({"CLOCK": "tests.nowhere.Clock"}, "belay.E013"),
        ({"CRONS": {"a": {"expression": "@daily", "kind": "no.such"}}}, "belay.W004"),
    ],
)
def test_a_finding_has_its_id_and_a_hint(belay: dict[str, Any], id: str) -> None:
    messages = found(**belay)
    assert id in messages
    assert all(message.hint for message in messages.values())


def test_rates_over_one_resource_in_other_windows_are_warned_about() -> None:
    """They count in the same bucket and see nothing of each other."""

    def queues(*periods: int) -> dict[str, Any]:
        rates = [{"allowed": 5, "period": period, "resource": "llm"} for period in periods]
        return {f"q{number}": {"rate": rate} for number, rate in enumerate(rates)}

    assert "'q0' and 'q2'" in found(QUEUES=queues(60, 60, 3600))["belay.W014"].msg
    assert "belay.W014" not in found(QUEUES=queues(60, 60))


@pytest.mark.usefixtures("empty_registry")
def test_a_schedule_is_checked_down_to_its_job() -> None:
    @job(kind="shop.digest")
    def digest(days: int) -> None: ...

    def said(**entry: Any) -> str:
        message = found(CRONS={"a": {"expression": "@daily", "kind": "shop.digest", **entry}})["belay.E011"]
        return f"{message.msg} {message.hint}"

    assert 'BELAY["CRONS"]["a"]["expression"]' in said(expression="61 * * * *", input={"days": 1})
    assert "five fields" in said(expression="* * *", input={"days": 1})
    assert 'BELAY["CRONS"]["a"]["timezone"]' in said(timezone="Europe/Berlim", input={"days": 1})
    assert 'BELAY["CRONS"]["a"]["options"]' in said(options={"priority": "high"}, input={"days": 1})
    assert 'BELAY["CRONS"]["a"]["input"]' in said(input={"days": "many"})
    assert 'BELAY["CRONS"]["a"]["input"]' in said()
    assert said().endswith("digest takes days: int")
    assert "Did you mean 'priority'? Correct" in said(options={"prority": 1}, input={"days": 1})
    good = {
        "expression": "0 8 * * 1-5",
        "kind": "shop.digest",
        "input": {"days": 7},
        "timezone": "Europe/Berlin",
    }
    assert "belay.E011" not in found(CRONS={"a": good})


@pytest.mark.usefixtures("empty_registry")
def test_a_schedule_for_a_queue_that_the_settings_lack_is_found() -> None:
    @job(kind="shop.digest")
    def digest(days: int) -> None: ...

    def ids(queue: object) -> set[str]:
        entry = {
            "expression": "@daily",
            "kind": "shop.digest",
            "input": {"days": 1},
            "options": {"queue": queue},
        }
        return set(found(QUEUES={"default": 1, "mail": 1}, CRONS={"a": entry}))

    assert ids("post") - ids("mail") == {"belay.W003"}
    assert "belay.E011" in ids(["post"])


def test_a_setting_that_is_no_dictionary_is_found() -> None:
    with override_settings(BELAY=["QUEUES"]):
        assert next(message.id for message in check_belay() if "E" in str(message.id)[6:]) == "belay.E001"


def test_a_database_that_is_not_postgresql_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    from django.db import connections

    monkeypatch.setattr(connections["default"], "vendor", "sqlite")
    assert "sqlite" in found(STORAGE={"BACKEND": "django_belay.storage.postgres"})["belay.E007"].msg
    monkeypatch.setattr(connections["default"], "vendor", "mysql")
    assert "mysql" in found()["belay.E007"].msg


def test_a_constraint_that_would_keep_jobs_is_warned_about(monkeypatch: pytest.MonkeyPatch) -> None:
    from django_belay.models import Step

    assert "belay.W013" not in found()
    monkeypatch.setattr(Step._meta.get_field("job"), "db_constraint", True)
    assert "Step.job" in found()["belay.W013"].msg


@pytest.mark.usefixtures("empty_registry")
def test_a_second_database_without_router_is_warned_about(monkeypatch: pytest.MonkeyPatch) -> None:
    from django.db import connections

    monkeypatch.setitem(connections.settings, "belay_other", connections.settings["default"])
    messages = found(STORAGE={"OPTIONS": {"database": "belay_other"}})
    assert set(messages) == {"belay.W001", "belay.W002"}
    with override_settings(DATABASE_ROUTERS=["django_belay.routers.BelayRouter"]):
        assert set(found(STORAGE={"OPTIONS": {"database": "belay_other"}})) == {"belay.W001"}
    with override_settings(DATABASE_ROUTERS=[_Greedy(), "django_belay.routers.BelayRouter"]):
        assert "Move" in str(found(STORAGE={"OPTIONS": {"database": "belay_other"}})["belay.W002"].hint)
    del connections["belay_other"]


class _Greedy:
    """A project's router for all that it has."""

    def db_for_read(self, model: type[Any], **hints: Any) -> str:
        return "default"


JOURNAL = {"BACKEND": "django_belay.storage.journal", "OPTIONS": {"directory": "/srv/belay"}}
ROUTER = "django_belay.routers.BelayRouter"


@pytest.mark.usefixtures("empty_registry")
def test_what_the_models_need_of_a_journal_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def found_with(directory: str | None, *routers: str) -> set[str]:
        databases: dict[str, dict[str, Any]] = {"default": {"ENGINE": "django.db.backends.sqlite3"}}
        if directory is not None:
            databases = with_belay_index(databases, directory)
        handler = ConnectionHandler(databases)
        monkeypatch.setattr("django_belay.inspection.connection.connections", handler)
        with override_settings(DATABASE_ROUTERS=list(routers)):
            return {code for code in found(STORAGE=JOURNAL) if code >= "belay.W010"}

    assert found_with(None, ROUTER) == set()
    assert found_with("/srv/other", ROUTER) == {"belay.W011"}
    assert found_with("/srv/belay") == {"belay.W012"}
    assert found_with("/srv/belay", ROUTER) == set()


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize("storage", [JOURNAL, {"OPTIONS": {"database": "default"}}])
def test_a_value_that_does_not_fit_is_found_where_the_router_reads_the_settings(
    storage: dict[str, Any],
) -> None:
    with override_settings(DATABASE_ROUTERS=[ROUTER], BELAY={"STORAGE": storage, "PROCESSES": 0}):
        found_ids = {message.id for message in run_checks(databases=["default"])}
    assert "belay.E003" in found_ids


def journal_findings(tmp_path: Path, **options: Any) -> dict[str, CheckMessage]:
    storage = {"BACKEND": JOURNAL["BACKEND"], "OPTIONS": {"directory": tmp_path / "belay", **options}}
    return {code: message for code, message in found(STORAGE=storage).items() if code < "belay.W010"}


@pytest.mark.usefixtures("empty_registry")
@pytest.mark.parametrize(
    ("options", "id", "said"),
    [
        ({"profile": "loose"}, "belay.E003", "'loose'"),
        ({"durability": "perhaps"}, "belay.E003", "'perhaps'"),
        ({"directory": "/dev/null/belay"}, "belay.E020", "/dev/null is no directory"),
        ({"directory": "/dev/shm/belay"}, "belay.E021", "tmpfs"),
        ({"transaction_alias": "nowhere"}, "belay.E022", "nowhere"),
        ({"durability": "write"}, "belay.W006", "loses power"),
    ],
)
def test_what_is_wrong_with_a_journal_is_found_without_opening_it(
    tmp_path: Path, options: dict[str, Any], id: str, said: str
) -> None:
    findings = journal_findings(tmp_path, **options)
    assert said in str(findings[id].msg)
    assert findings[id].hint
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("empty_registry")
def test_a_url_in_the_place_of_an_alias_is_named_without_its_password(tmp_path: Path) -> None:
    url = "postgresql://shop:hunter2@db/shop"
    for finding in (
        found(STORAGE={"OPTIONS": {"database": url}})["belay.E006"],
        journal_findings(tmp_path, transaction_alias=url)["belay.E022"],
    ):
        assert "postgresql://shop:***@db/shop" in str(finding.msg)


@pytest.mark.usefixtures("empty_registry")
def test_a_directory_that_everybody_can_write_to_is_named(tmp_path: Path) -> None:
    (tmp_path / "belay").mkdir()
    assert "belay.W009" not in journal_findings(tmp_path, validated_filesystem=True)
    (tmp_path / "belay").chmod(0o777)
    assert "every user" in str(journal_findings(tmp_path, validated_filesystem=True)["belay.W009"].msg)


@pytest.mark.usefixtures("empty_registry")
def test_a_directory_of_another_user_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who owns it may replace what lies in it, whatever the modes of that."""
    (tmp_path / "belay").mkdir()
    if os.geteuid() == 0:
        os.chown(tmp_path / "belay", 777, 777)
        assert "belay.W009" not in journal_findings(tmp_path, validated_filesystem=True)
    owner = (tmp_path / "belay").stat().st_uid
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    finding = journal_findings(tmp_path, validated_filesystem=True)["belay.W009"]
    assert f"user {owner} owns" in str(finding.msg)


@pytest.mark.usefixtures("empty_registry")
def test_an_owner_that_cannot_be_started_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    good = {"validated_filesystem": True}
    assert "belay.W007" not in journal_findings(tmp_path, **good)
    monkeypatch.setitem(sys.modules, "uwsgi", sys)
    assert "embedded in uwsgi" in str(journal_findings(tmp_path, **good)["belay.W007"].msg)
    assert "belay.W007" not in journal_findings(tmp_path, auto_serve=False, **good)  # it is meant so
    monkeypatch.delitem(sys.modules, "uwsgi")
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    assert "no module" in str(journal_findings(tmp_path, **good)["belay.W007"].msg)


def test_a_deployment_is_told_of_the_window_after_the_commit() -> None:
    with override_settings(BELAY={"STORAGE": JOURNAL}):
        [message] = [one for one in run_checks(include_deployment_checks=True) if one.id == "belay.W008"]
    assert "after the commit" in str(message.msg)
    assert "belay.W008" not in found(STORAGE=JOURNAL)


def test_the_helper_changes_no_other_database() -> None:
    databases: dict[str, dict[str, Any]] = {"default": {"ENGINE": "x"}, "belay": {"ENGINE": "mine"}}
    with pytest.raises(ValueError, match="another database 'belay'"):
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
    def unfit(ctx: Any, connection: Registry) -> None: ...

    ids = {f"belay.E01{n}" for n in (4, 5, 6, 7, 8)} | {"belay.W003"}
    assert set(found(QUEUES={"default": 1})) == ids


@pytest.mark.usefixtures("empty_registry")
def test_a_queue_that_the_settings_lack_is_one_warning_for_all_its_jobs() -> None:
    for kind in "edcba":
        job(kind=kind, queue="mail" if kind < "e" else "post")(lambda: None)
    with override_settings(BELAY={"QUEUES": {"default": 1}}):
        said = [one.msg for one in check_belay() if one.id == "belay.W003"]
    assert said == [
        "jobs 'a', 'b', 'c' and 1 more are for queue 'mail', which BELAY[\"QUEUES\"] does not have.",
        "job 'e' is for queue 'post', which BELAY[\"QUEUES\"] does not have.",
    ]


def test_a_queue_that_is_neither_a_number_nor_a_dictionary_is_told_of_both() -> None:
    message = found(QUEUES={"default": "10"})["belay.E003"]
    assert message.msg == 'BELAY["QUEUES"]["default"] is \'10\'.'
    assert message.hint == "Give how many jobs run at once, or a dictionary of options."


def test_a_rate_that_is_no_dictionary_is_one_finding_with_an_example() -> None:
    with override_settings(BELAY={"QUEUES": {"ai": {"rate": "100/m"}}}):
        [said] = [one for one in check_belay() if one.id == "belay.E003"]
    assert said.msg == 'BELAY["QUEUES"]["ai"]["rate"] is \'100/m\'.'
    assert '{"allowed": 100, "period": 60}' in str(said.hint)


def test_the_reference_has_every_id() -> None:
    root = Path(django_belay.__file__).parent
    source = "".join(path.read_text() for path in root.rglob("*.py"))
    written = set(re.findall(r'"(?:belay\.)?([EW]\d{3})"', source))
    page = (root.parent / "docs" / "reference" / "checks.md").read_text()
    assert written == set(re.findall(r"`belay\.([EW]\d{3})`", page))
