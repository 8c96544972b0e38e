"""``belay_worker --cpu-affinity`` binds a job's queries, but not its code or the processes that it starts."""

import os

import pytest

pytestmark = pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="Needs Linux.")

JOBS = """
    import multiprocessing, os, subprocess, sys
    from concurrent.futures import ThreadPoolExecutor
    from django.db import connection

    def count():
        return len(os.sched_getaffinity(0))

    def count_in_query():
        counts = []
        connection.ensure_connection()
        connection.connection.add_notice_handler(lambda notice: counts.append(count()))
        query("DO $$ BEGIN RAISE NOTICE 'now'; END $$")
        return counts[0]

    def count_in_fork():
        connection.close()
        return count_in_query()

    @job(max_attempts=1)
    def threaded():
        counts = [count_in_query(), count()]
        code = "import os; print(len(os.sched_getaffinity(0)))"
        counts.append(int(subprocess.check_output([sys.executable, "-Sc", code])))
        with multiprocessing.get_context("fork").Pool(1) as pool, ThreadPoolExecutor() as threads:
            return [*counts, pool.apply(count_in_fork), threads.submit(count).result()]

    @job(max_attempts=1, isolation="process")
    def isolated():
        return count_in_query()
"""


@pytest.mark.parametrize("options", [["--preload"], []])
def test_only_queries_are_bound(project, options):
    project.create(JOBS)
    project.python("threaded.enqueue(); isolated.enqueue()")
    project.work("--cpu-affinity", *options)
    every = len(os.sched_getaffinity(0))
    assert [job["result"] for job in project.jobs()] == [[1, every, every, every, every], every]
