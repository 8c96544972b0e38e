"""The pytest plugin, which provides the helpers in ``django_belay.testing`` as fixtures.

pytest loads it automatically, and loading it does not import Django. Tests must still request database
access with ``django_db``, ``db`` or ``transactional_db``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from django_belay.testing import Crons, DrainReport, SimClock

#: Fixtures of pytest-django that let a test use the database.
_DATABASE_FIXTURES = frozenset(
    {"db", "transactional_db", "django_db_reset_sequences", "django_db_serialized_rollback", "live_server"}
)
_RUNNING_FIXTURES = frozenset({"belay_drain", "belay_inline"})


@pytest.fixture(autouse=True)
def belay_own_journal() -> Iterator[None]:
    """Discard what the test wrote to the temporary journal."""
    yield
    if (temporary_journal := sys.modules.get("django_belay.db.temporary_journal")) is not None:
        temporary_journal.finish_test()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol() -> Iterator[None]:
    """Include the job tables when the database is flushed after a transactional test."""
    if not _is_django_ready():
        yield
        return
    from django_belay.testing._flush import flush_job_tables

    with flush_job_tables():
        yield


def _is_django_ready() -> bool:
    """Return whether Django has been set up, without importing it."""
    module = sys.modules.get("django.apps")
    return module is not None and module.apps.ready


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give tests with database access permission to query the journal's index database too."""
    if _is_django_ready() and any(_RUNNING_FIXTURES & {*getattr(item, "fixturenames", ())} for item in items):
        # Later, the engine would be imported while another fixture has replaced a function, and keep the mock.
        import django_belay.testing._drain  # noqa: F401
    alias = _index_alias()
    if alias is None:
        return
    for item in items:
        marker = item.get_closest_marker("django_db")
        if marker is None and _DATABASE_FIXTURES.isdisjoint(getattr(item, "fixturenames", ())):
            continue
        args, kwargs = ((), {}) if marker is None else (marker.args, marker.kwargs)
        if len(args) < 3 and "databases" not in kwargs:
            mark = pytest.mark.django_db(*args, **{**kwargs, "databases": ["default", alias]})
            item.add_marker(mark, append=False)


def _index_alias() -> str | None:
    if not _is_django_ready():
        return None
    from django.conf import settings

    from django_belay import conf

    config, problems = conf.read(getattr(settings, "BELAY", {}))
    if problems or config.journal is None or config.journal.index_database not in settings.DATABASES:
        return None
    return config.journal.index_database


@pytest.fixture
def belay_drain() -> Callable[..., DrainReport]:
    """Provide ``drain()``, which runs due jobs in the test's thread and transaction."""
    from django_belay.testing import drain

    return drain


@pytest.fixture
def belay_clock() -> Iterator[SimClock]:
    """Freeze django_belay's clock. Call ``belay_clock.advance(60)`` to move it."""
    from django_belay.testing import simulated_time

    with simulated_time() as clock:
        yield clock


@pytest.fixture
def belay_inline() -> Iterator[None]:
    """Run jobs as soon as they are enqueued, and raise their exceptions."""
    from django_belay.testing import run_inline

    with run_inline():
        yield


@pytest.fixture
def belay_crons(belay_clock: SimClock) -> Crons:
    """Provide a scheduler that follows ``belay_clock``. ``belay_crons.fire()`` enqueues the due jobs."""
    from django_belay.testing import Crons

    return Crons()


@pytest.fixture
def belay_assert_enqueued() -> Callable[..., object]:
    """Provide the ``assert_enqueued()`` function."""
    from django_belay.testing import assert_enqueued

    return assert_enqueued


@pytest.fixture
def belay_assert_not_enqueued() -> Callable[..., None]:
    """Provide the ``assert_not_enqueued()`` function."""
    from django_belay.testing import assert_not_enqueued

    return assert_not_enqueued
