"""Options, test selection and the PostgreSQL server for all tests.

The first test that needs a database starts the server. Each xdist worker has its own, so a test can
restart it without affecting other workers.
"""

from __future__ import annotations

import gc
import logging
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import psycopg
import pytest
from django.db import connections
from hypothesis import HealthCheck, settings

from django_belay import db
from django_belay.registry import registry
from django_belay.testing.postgres import SOURCES, PostgresNotFound, PostgresServer, find_postgres
from tests.prerequisites import ROOT, VECTOR_SETS, VECTORS
from tests.tiers import TIERS, get_tier, includes, iter_tiers

pytest.register_assert_rewrite(
    *(".".join(path.relative_to(ROOT).with_suffix("").parts) for path in ROOT.glob("tests/**/*_helpers.py"))
)

SERVER_KEY = pytest.StashKey[PostgresServer]()

settings.register_profile(
    "belay",
    derandomize=True,
    # These two checks would only measure the machine's load.
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("belay")

# Make ``python -m example_project`` use the current environment when a test starts it.
os.environ.setdefault("BELAY_NO_VENV", "1")


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("belay", "django_belay").addoption
    add("--postgres", choices=SOURCES, help="the PostgreSQL server to use (default: the first available)")
    add("--tier", choices=TIERS, help="the last tier to run (default: quick, or release if paths are given)")
    add("--reverse", action="store_true", help="run the tests in reverse order")
    add("--shuffle", type=int, metavar="SEED", help="run each module's tests in a random order")
    add("--require-vectors", action="store_true", help="fail if the contracts' test vectors are missing")
    add("--require-tools", action="store_true", help="fail tests that need a missing program or package")
    add(
        "--belay-storage",
        choices=("postgres", "journal"),
        default="postgres",
        help="the storage backend of the Django project under test",
    )
    add(
        "--belay-project",
        choices=("modern", "older"),
        default="modern",
        help="the kind of Django project under test: see tests/older/__init__.py",
    )
    add("--belay-owner", choices=("on", "off"), default="on", help="off: API tests open the journal per call")
    add("--belay-wakeups", choices=("on", "off"), default="on", help="off: workers rely on polling alone")


def pytest_configure(config: pytest.Config) -> None:
    # The plugin's entry point exists only if the package is installed.
    config.pluginmanager.import_plugin("django_belay.testing.plugin")
    if config.getoption("--belay-storage") != os.environ.get("BELAY_TEST_STORAGE", "postgres"):
        raise pytest.UsageError("Write --belay-storage=journal with '=': the settings read it from sys.argv.")
    if config.getoption("--belay-project") != os.environ.get("BELAY_TEST_PROJECT", "modern"):
        raise pytest.UsageError("Write --belay-project=older with '=': the settings read it from sys.argv.")
    if config.getoption("--belay-project") == "older":
        config.pluginmanager.import_plugin("tests.older.plugin")
    if config.getoption("--require-vectors"):
        for name in VECTOR_SETS:
            if not (VECTORS / name).is_dir():
                raise pytest.UsageError(f"No test vectors at {VECTORS / name}. Set BELAY_SHARED_FIXTURES.")


def get_last_tier(config: pytest.Config) -> str:
    return config.getoption("--tier") or (
        "release" if config.args_source == config.ArgsSource.ARGS else "quick"
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save the time to import a module whose directory is in a later tier, unless it mentions an earlier marker."""
    if not collection_path.match("test_*.py"):
        return None
    path, storage = os.path.relpath(collection_path, ROOT), config.getoption("--belay-storage")
    source = collection_path.read_text(encoding="utf-8")
    backend = ["journal"] if "mark.journal" in source else []
    choices = [backend, *([tier, *backend] for tier in TIERS if f"mark.{tier}" in source)]
    is_needed = any(includes(get_last_tier(config), get_tier(path, markers, storage)) for markers in choices)
    return None if is_needed else True


@pytest.hookimpl(tryfirst=True)  # before pytest-django orders the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    selected, deselected = [], []
    for item, tier in iter_tiers(items, config.getoption("--belay-storage")):
        (selected if tier and includes(get_last_tier(config), tier) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    if config.getoption("--reverse"):
        selected.reverse()
    if config.getoption("--shuffle") is not None:
        random.Random(config.getoption("--shuffle")).shuffle(selected)
        selected.sort(key=lambda item: item.path)
    items[:] = selected


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from scanning the imported modules and collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """Share a connection between a module's rolled-back tests, as those of one ``TestCase`` class do.

    pytest-django would close it after each test, and a new session must plan every statement again.
    """
    connection = connections["default"]
    if nextitem is None or nextitem.path != item.path or not connection.in_atomic_block:
        return (yield)
    with mock.patch.object(connection, "close"):
        return (yield)


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if server := config.stash.get(SERVER_KEY, None):
        terminalreporter.write_line(f"Tests ran on {server}")
    if config.getoption("--shuffle") is not None:
        terminalreporter.write_line(f"Tests ran with --shuffle={config.getoption('--shuffle')}")


@pytest.fixture(scope="session", autouse=True)
def _skip_disk_syncs() -> Iterator[None]:
    """Don't wait for the disk in this process. ``tests/crash/power_cut.py`` simulates what a missing sync loses."""
    with mock.patch.object(os, "fsync", os.fstat):  # An invalid descriptor still fails.
        yield


@pytest.fixture(scope="session")
def postgres_server(request: pytest.FixtureRequest) -> Iterator[PostgresServer]:
    try:
        server = find_postgres(request.config.getoption("--postgres"))
    except PostgresNotFound as error:
        if hasattr(request.config, "workerinput"):  # xdist reports a worker's exit as a crash
            raise
        pytest.exit(f"No PostgreSQL server for the tests: {error}", returncode=3)
    request.config.stash[SERVER_KEY] = server
    with server:
        if server.source == "embedded":  # Tests crash the server, but never the machine.
            with psycopg.connect(server.dsn, autocommit=True) as connection:
                connection.execute("ALTER SYSTEM SET fsync = off")
                connection.execute("SELECT pg_reload_conf()")
        yield server


@pytest.fixture(scope="session")
def django_db_modify_db_settings(
    request: pytest.FixtureRequest, django_db_modify_db_settings_parallel_suffix: None
) -> None:
    """Point Django at the test server, after pytest-django has named the test database."""
    if request.config.getoption("--belay-storage") == "journal":
        return
    server = request.getfixturevalue("postgres_server").django_settings()
    settings = connections.settings["default"]
    settings.update({key: server[key] for key in ("HOST", "PORT", "USER", "PASSWORD")})
    settings["OPTIONS"] = {**settings.get("OPTIONS", {}), **server["OPTIONS"]}


@pytest.fixture
def belay_wakeups(request: pytest.FixtureRequest) -> bool:
    """Whether workers in this run use notifications."""
    return request.config.getoption("--belay-wakeups") == "on"


@pytest.fixture(autouse=True)
def _forget_earlier_tests() -> None:
    """Keep one test's HTTP requests and failed imports from affecting the next."""
    db.serves_requests.clear()
    registry.is_incomplete = False


@pytest.fixture
def remove_log_handler():
    """Remove the handler of ``JOB_LOGS`` after the test."""
    from django_belay.engine.logs.log_capture import HANDLER

    yield
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        if isinstance(logger, logging.Logger):
            logger.removeHandler(HANDLER)
