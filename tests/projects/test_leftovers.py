"""What a job leaves in its thread does not affect later jobs."""

import pytest

JOBS = """
    import asyncio, threading
    from asgiref.sync import sync_to_async
    from playwright.sync_api import sync_playwright

    def start_playwright(fails):
        query("SELECT 1")
        transaction.atomic().__enter__()
        sync_playwright().start()
        if fails:
            raise TimeoutError

    def work():
        asyncio.run(asyncio.sleep(0))
        return [query("SELECT 1"), connection.in_atomic_block]

    @job(max_attempts=1)
    def in_job(fails: bool | None):
        return work() if fails is None else start_playwright(fails)

    @job(max_attempts=1)
    async def in_own_thread(fails: bool | None):
        return await sync_to_async(in_job)(fails)

    @job(max_attempts=1)
    async def in_shared_thread(fails: bool | None):
        return await asyncio.to_thread(in_job, fails)

    kept = threading.local()

    @job(max_attempts=1)
    def keep():
        if not hasattr(kept, "driver"):
            kept.driver = sync_playwright().start()
        with transaction.atomic():
            before = query("SELECT txid_current()")
            kept.driver.request.new_context().dispose()
            return query("SELECT txid_current()") == before
"""


@pytest.mark.merge
@pytest.mark.parametrize(
    "name",
    [
        "in_job",
        *(pytest.param(name, marks=pytest.mark.release) for name in ("in_own_thread", "in_shared_thread")),
    ],
)
def test_job_that_does_not_stop_playwright_breaks_no_other(project, name):
    pytest.importorskip("playwright")
    project.create(JOBS, JOB_CONNECTIONS=1)
    project.python(f"for fails in (True, None, False, None): {name}.enqueue(fails)")
    log = project.work("--concurrency=1")
    assert [(job["errors"], job["result"]) for job in project.jobs()] == [
        (["TimeoutError TimeoutError"], None),
        ([], [1, False]),
        ([], None),
        ([], [1, False]),
    ]
    # An async job's own thread ends with it.
    assert log.count("left an event loop running") == (0 if name == "in_own_thread" else 2)


def test_job_can_keep_playwright_for_later_jobs(project):
    pytest.importorskip("playwright")
    project.environment["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"
    project.create(JOBS)
    project.python("keep.enqueue(); keep.enqueue(); in_job.enqueue(None); keep.enqueue()")
    log = project.work("--concurrency=1")
    assert [job["result"] for job in project.jobs()] == [True, True, [1, False], True]
    assert log.count("left an event loop running") == 1


def test_query_log_of_a_shared_thread_does_not_outlast_the_job(project):
    jobs = """
        import asyncio
        from asgiref.sync import sync_to_async

        def count():
            before = len(connection.queries)
            query("SELECT 1")
            return [before, len(connection.queries)]

        @job
        def refresh():
            return [asyncio.run(sync_to_async(count)()) for _ in range(2)]
    """
    project.create(jobs, "DEBUG = True")
    project.python("refresh.enqueue_many([{}] * 3)")
    project.work("--concurrency=1")
    assert [job["result"] for job in project.jobs()] == [[[0, 1], [1, 2]]] * 3
