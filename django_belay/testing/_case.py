"""The test helpers as a mixin for Django test cases."""

import sys
import unittest
from collections.abc import Mapping
from datetime import datetime
from typing import Any, ClassVar

from django.db import connections

from django_belay.handles import JobHandle
from django_belay.routers import index_alias
from django_belay.testing._assertions import assert_enqueued, assert_not_enqueued
from django_belay.testing._drain import DrainReport, drain, run_inline
from django_belay.testing._flush import flush_job_tables
from django_belay.testing._time import Crons, simulated_time
from django_belay.testing.clock import SimClock


class BelayTestMixin(unittest.TestCase):
    """Helpers for ``TestCase`` and ``TransactionTestCase``: ``class Tests(BelayTestMixin, TestCase)``."""

    databases: ClassVar[Any]

    @classmethod
    def setUpClass(cls) -> None:
        """Allow queries to the journal's index database, from which the models are read."""
        alias = index_alias()
        if alias is not None and alias in connections and cls.databases != "__all__":
            cls.databases = {*cls.databases, alias}
        super().setUpClass()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the test, and include the job tables when a ``TransactionTestCase`` flushes the database."""
        with flush_job_tables():
            return super().__call__(*args, **kwargs)

    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult | None:
        """Run the test and discard what it wrote to the journal."""
        try:
            return super().run(result)
        finally:
            if (temporary_journal := sys.modules.get("django_belay.db.temporary_journal")) is not None:
                temporary_journal.finish_test()

    def drain(
        self,
        queue: str | None = None,
        *,
        limit: int | None = None,
        with_scheduled: bool = False,
        raise_failures: bool = False,
        interrupt: bool = False,
    ) -> DrainReport:
        """Run all due jobs. See ``django_belay.testing.drain()``."""
        return drain(
            queue,
            limit=limit,
            with_scheduled=with_scheduled,
            raise_failures=raise_failures,
            interrupt=interrupt,
        )

    def assertEnqueued(  # noqa: N802 - follows unittest's naming
        self,
        job: object,
        arguments: Mapping[str, Any] | None = None,
        /,
        *,
        count: int | None = None,
        queue: str | None = None,
        **match: Any,
    ) -> list[JobHandle]:
        """Assert that a matching job was enqueued. See ``assert_enqueued()``."""
        return assert_enqueued(job, arguments, count=count, queue=queue, **match)

    def assertNotEnqueued(  # noqa: N802
        self,
        job: object = None,
        arguments: Mapping[str, Any] | None = None,
        /,
        *,
        queue: str | None = None,
        **match: Any,
    ) -> None:
        """Assert that no matching job was enqueued. See ``assert_not_enqueued()``."""
        assert_not_enqueued(job, arguments, queue=queue, **match)

    def stop_clock(self, start: datetime | None = None) -> SimClock:
        """Use a simulated clock for the rest of the test, and return it. See ``simulated_time()``."""
        return self.enterContext(simulated_time(start))

    def run_inline(self, *, raise_failures: bool = True) -> None:
        """Run jobs as they are enqueued for the rest of the test. See ``testing.run_inline()``."""
        self.enterContext(run_inline(raise_failures=raise_failures))

    def watch_crons(self) -> Crons:
        """Return a scheduler whose ``fire()`` method enqueues the jobs of due schedules."""
        return Crons()
