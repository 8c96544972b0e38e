"""@job and .using(): options, kinds, plain calls."""

from __future__ import annotations

import os
import pickle
from datetime import datetime, timedelta
from typing import Any

import pytest

from django_belay import Budget, Chunk, Unique, job
from django_belay._api import options as job_options
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.registry import registry
from tests.app import jobs


def define(**options: Any) -> Any:
    """Define a job with the given options."""

    @job(**options)
    def work(ctx: Any) -> None: ...

    return work


@pytest.fixture(autouse=True)
def fresh_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_by_kind", dict(registry._by_kind))


def test_default_kind_is_app_label_and_function_name() -> None:
    assert jobs.echo.kind == "belay_testapp.echo"
    assert registry.get("belay_testapp.echo").function(None, 3) == 3


def test_default_kind_uses_the_package_before_apps_load(monkeypatch: pytest.MonkeyPatch) -> None:
    from django.apps import apps

    def send(ctx: Any) -> None: ...

    send.__module__, send.__qualname__ = "shop.jobs.mail", "send"
    monkeypatch.setattr(apps, "apps_ready", False)
    assert job(send).kind == "shop.send"


def test_nested_function_needs_a_kind() -> None:
    with pytest.raises(ConfigurationError, match=r'@job\(kind="'):
        define()


def test_calling_a_job_runs_it_directly() -> None:
    assert jobs.plain(2) == 3
    assert jobs.echo(None, "x") == "x"
    assert jobs.echo.__name__ == "echo"
    assert jobs.echo.__doc__


def test_direct_call_without_context_suggests_enqueue() -> None:
    with pytest.raises(TypeError, match="missing 1 required positional argument") as caught:
        jobs.echo("x")
    assert "Call echo.enqueue() instead" in caught.value.__notes__[0]
    with pytest.raises(TypeError) as caught:
        jobs.plain()
    assert not hasattr(caught.value, "__notes__")


def test_context_and_async_are_detected() -> None:
    assert jobs.echo.definition.takes_context
    assert not jobs.plain.definition.takes_context
    assert jobs.asynchronous.definition.is_async
    assert not jobs.echo.definition.is_async


def test_using_changes_a_copy() -> None:
    other = jobs.send_receipt.using(queue="slow", priority=-5)
    assert (other.options.queue, other.options.priority, other.options.max_attempts) == ("slow", -5, 5)
    assert jobs.send_receipt.options.queue == "mail"


def test_duplicate_kind_is_rejected() -> None:
    define(kind="x.work")

    def other(ctx: Any) -> None: ...

    with pytest.raises(ConfigurationError, match=r"x\.work"):
        job(kind="x.work")(other)
    with pytest.raises(ConfigurationError, match=r"x\.work"):
        job(kind="y.work", aliases=["x.work"])(other)


def test_wait_in_place_is_a_duration_for_jobs_in_the_worker_process() -> None:
    assert define(kind="x.work", wait_in_place=timedelta(minutes=1)).definition.options.wait_in_place == 60
    assert define(kind="x.work", wait_in_place=0, isolation="process").definition.options.wait_in_place == 0
    for other in ({"isolation": "process"}, {"chunk": Chunk()}):
        with pytest.raises(ConfigurationError, match="wait_in_place cannot be combined"):
            define(kind="x.work", wait_in_place=1, **other)


def test_aliases_find_the_job() -> None:
    renamed = define(kind="x.new", aliases="old.name")
    assert registry.get("old.name") is registry.get("x.new") is renamed.definition


@pytest.mark.parametrize(
    "options",
    [
        {"quue": "x"}, {"queue": ""}, {"queue": "a\0b"}, {"queue": 3}, {"queue": "x" * 256},
        {"priority": 1.5}, {"priority": 2**31}, {"priority": True},
        {"max_attempts": 0}, {"timeout": 0}, {"timeout": "1M"}, {"expires": -1}, {"backoff": []},
        {"wait_in_place": -1}, {"wait_in_place": True}, {"wait_in_place": float("inf")},
        {"backoff": ["a"]}, {"backoff": 3}, {"retry_on": ValueError()}, {"give_up_on": ["x"]},
        {"unique": 3}, {"unique": ""}, {"unique": Unique("k", within=timedelta(milliseconds=5))},
        {"unique": Unique("k", scope="always", within=timedelta(1))}, {"budget": 3},
        {"meta": [1]}, {"meta": {"a": float("nan")}}, {"partition_key": ""},
        {"run_after": datetime(2030, 1, 1)}, {"run_after": 1.8e9}, {"chunk": 5}, {"chunk": Chunk(size=0)},
        {"isolation": "container"}, {"encrypted": 1}, {"on_failure": 3}, {"on_failure": print}, {"aliases": 3}, {"kind": ""},
    ],
    ids=repr,
)  # fmt: skip
def test_invalid_option_is_rejected(options: dict[str, Any]) -> None:
    (name,) = options
    with pytest.raises(ConfigurationError, match=name):
        define(**{"kind": "x.work", **options})
    assert "x.work" not in registry


def test_unknown_option_suggests_the_closest_match() -> None:
    with pytest.raises(ConfigurationError, match="'max_attempts'"):
        define(kind="x.work", max_attemps=3)


@pytest.mark.parametrize("name", ["timeout", "backoff", "isolation", "kind"])
def test_using_rejects_decorator_only_options(name: str) -> None:
    with pytest.raises(ConfigurationError, match=f"{name}.*Set it in the job's decorator"):
        jobs.echo.using(**{name: 1})


def test_options_are_normalised() -> None:
    options = define(
        kind="x.work", timeout=timedelta(minutes=1), backoff=[1, timedelta(seconds=5)], retry_on=OSError,
        unique="k", on_failure=jobs.echo, budget=Budget(usd="0.50"),
    ).options  # fmt: skip
    assert (options.timeout, options.backoff, options.retry_on) == (60.0, (1.0, 5.0), (OSError,))
    assert (options.unique, options.on_failure) == (Unique("k"), "belay_testapp.echo")


def test_only_functions_can_be_jobs() -> None:
    with pytest.raises(ConfigurationError, match="must decorate a function"):
        job(object)
    with pytest.raises(ConfigurationError, match="by name"):
        job(kind="x.star")(lambda ctx, *values: None)


def test_job_is_pickled_by_kind() -> None:
    copy = pickle.loads(pickle.dumps(jobs.once))
    assert copy.definition is jobs.once.definition


def test_package_imports_without_django() -> None:
    import subprocess
    import sys

    code = "import sys, django_belay; django_belay.Budget; assert 'django' not in sys.modules, 'django'"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.merge
def test_postgresql_project_does_not_import_the_journal() -> None:
    """Importing the journal backend would slow the start of every process and command."""
    import subprocess
    import sys

    code = (
        "import sys, django; django.setup(); import django_belay.management.processes.worker; "
        "assert 'django_belay.storage.journal.store.store' not in sys.modules"
    )
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "tests.settings", "BELAY_TEST_STORAGE": ""}
    subprocess.run([sys.executable, "-c", code], check=True, env=environment)


def test_all_exported_names_exist() -> None:
    import django_belay

    missing = [name for name in django_belay.__all__ if not hasattr(django_belay, name)]
    assert missing == []


@pytest.mark.parametrize("name", ["delay", "apply_async"])
def test_celery_method_names_suggest_enqueue(name: str) -> None:
    with pytest.raises(AttributeError, match=rf"no attribute '{name}'\. Use .*enqueue\(…\)"):
        getattr(define(kind="k"), name)


def test_retries_option_suggests_max_attempts() -> None:
    def send() -> None: ...

    with pytest.raises(ConfigurationError, match="Use max_attempts"):
        job(kind="tests.retries", retries=3)(send)


def test_every_typed_option_is_validated() -> None:
    assert {*job_options.OF_THE_ROW, *job_options.OF_THE_CODE} == job_options._CHECKS.keys()


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("queue", r"call using\(queue=…\)"),
        ("countdown", "run_after"),
        ("timeout", "Set timeout in @job"),
        ("color", "int$"),
    ],
)
def test_option_passed_as_an_argument(name: str, hint: str) -> None:
    with pytest.raises(InvalidInput, match=f"unexpected {name}.*{hint}"):
        jobs.plain.enqueue(1, **{name: 5})
