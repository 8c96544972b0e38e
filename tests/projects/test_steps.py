"""Steps in transactions, in threads and with timeouts, in a real worker."""

from tests.projects.project import both_storages

FAST = {"BACKOFF": [0.1], "SWEEP_INTERVAL": 0.2}


@both_storages
def test_step_in_a_transaction_runs_again_after_a_kill(project):
    jobs = """
        from asgiref.sync import sync_to_async
        from django_belay import Cost, step

        @step(cost=Cost(tokens=1))
        def insert(job_id: int) -> None:
            query("INSERT INTO orders VALUES (%s)", job_id)

        @step(cost=Cost(tokens=10))
        async def ainsert(job_id: int) -> None:
            await sync_to_async(insert.__wrapped__)(job_id)

        @job(isolation="process")
        def killed(ctx):
            with transaction.atomic():
                insert(ctx.id)
                if ctx.attempt == 1:
                    os.kill(os.getpid(), signal.SIGKILL)

        @job
        async def awaited(ctx):
            await ainsert(ctx.id)
            1 / (ctx.attempt - 1)

        def wrap(ctx, call_next):
            with transaction.atomic():
                return call_next(ctx)
    """
    project.create(jobs, MIDDLEWARE=["shop.jobs.wrap"], **FAST)
    project.sql("CREATE TABLE orders (id bigint)")
    ids = project.python("print(killed.enqueue().id, awaited.enqueue().id)").split()
    project.work()
    assert project.sql("SELECT id::text FROM orders ORDER BY orders.id") == [(job_id,) for job_id in ids]
    assert project.python(f"print([get_job(int(n)).job.spent_tokens for n in {ids}])") == "[2, 20]"


def test_step_timeout_stops_queries_and_programs_and_gives_up_a_blocked_thread(project):
    jobs = """
        import socket
        from asgiref.sync import sync_to_async
        from django_belay import step
        from django_belay.exceptions import StepTimeout

        @step(timeout=2)
        def block(how: str) -> None:
            if how == "query":
                query("SELECT pg_sleep(600)")
            if how == "program":
                subprocess.run(["sleep", "600"])
            ours, silent = socket.socketpair()
            ours.recv(1)

        def body(how):
            try:
                block(how)
            except StepTimeout:
                return query("SELECT 'caught'")

        @job(max_attempts=1)
        def plain(how: str):
            return body(how)

        @job(max_attempts=1)
        async def awaited(how: str):
            return await sync_to_async(body)(how)

        @job(max_attempts=1, isolation="process")
        def isolated(how: str):
            return body(how)
    """
    project.create(jobs, SHUTDOWN_GRACE=3, QUEUES={"default": 9}, **FAST)
    project.python("""
        for how in "query", "program", "socket":
            for kind in plain, awaited, isolated:
                kind.enqueue(how)
    """)
    project.work()
    jobs = project.jobs()
    assert [job["result"] or job["state"] for job in jobs] == ["caught"] * 6 + ["failed"] * 3, jobs
    assert all("A step exceeded its timeout" in job["errors"][0] for job in jobs[6:8])


def test_step_in_a_thread_of_no_known_job_is_rejected_if_it_has_a_cost(project):
    jobs = """
        from concurrent.futures import ThreadPoolExecutor
        from multiprocessing.pool import ThreadPool
        from django_belay import Cost, step

        @step(cost=Cost(tokens=1))
        def paid(name: str) -> None:
            note(name)

        @step
        def free(name: str) -> None:
            note(name)

        @job
        def threaded():
            with ThreadPoolExecutor(1) as pool:
                list(pool.map(paid, ["executor"]))
            with ThreadPool(1) as pool:
                pool.map(free, ["free", "free"])
                pool.map(paid, ["unknown"])
    """
    project.create(jobs)
    project.python("threaded.enqueue()")
    log = project.work()
    [job] = project.jobs()
    assert (job["state"], project.notes()) == ("failed", ["executor", "free", "free"])
    assert "copy_context" in job["errors"][0]
    assert log.count("Step 'free'") == 1
