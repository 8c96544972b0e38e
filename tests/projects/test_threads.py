"""Every way to hand work to a thread, against its django-tenants schema and its connections."""

import pytest

from tests.projects import tenant_site
from tests.projects.project import both_storages

WAYS = """
    import asyncio, functools, multiprocessing, threading
    from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
    from contextvars import copy_context
    from multiprocessing.pool import ThreadPool

    import anyio
    from anyio.to_thread import run_sync
    from asgiref.sync import async_to_sync, sync_to_async
    from django.db import connections
    from django_belay import Chunk, step
    from django_belay.testing import drain

    # The first job to use one of these starts its threads.
    EXECUTOR = ThreadPoolExecutor(1)
    shared_pool = functools.cache(lambda: ThreadPool(1))
    shared_processes = functools.cache(lambda: ProcessPoolExecutor(1, multiprocessing.get_context("fork")))

    @functools.cache
    def shared_loop():
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        return loop

    def join(thread):
        thread.start()
        thread.join()

    def subclass(work):
        class Worker(threading.Thread):
            def run(self):
                work()
        join(Worker())

    def executor(use, **options):
        with ThreadPoolExecutor(2, **options) as pool:
            return use(pool)

    def pool(use, *options):
        with ThreadPool(1, *options) as threads:
            return use(threads)

    def callback(executor, work):
        done = threading.Event()
        Path("released").unlink(missing_ok=True)
        future = executor.submit(wait_for, "released")
        future.add_done_callback(lambda _: (work(), done.set()))
        Path("released").touch()
        assert done.wait(30)

    def read_lazily(work):
        yield work()

    async def in_executor(executor, work):
        await asyncio.get_running_loop().run_in_executor(executor, work)

    async def in_thread(work):
        await asyncio.to_thread(work)

    async def in_orm_thread(work):
        await sync_to_async(work)()

    async def in_task(work):
        await asyncio.create_task(asyncio.to_thread(work))

    # These threads end, so their connections must be closed.
    OWN = {
        "Thread": lambda work: join(threading.Thread(target=work)),
        "Thread.name": lambda work: join(threading.Thread(target=work, name="belay-report")),
        "Thread.run": subclass,
        "Thread.context": lambda work: join(threading.Thread(target=copy_context().run, args=[work])),
        "Thread.Thread": lambda work: OWN["Thread"](lambda: OWN["Thread"](work)),
        "Thread.executor": lambda work: OWN["Thread"](lambda: OWN["executor.submit"](work)),
        "Timer": lambda work: join(threading.Timer(0, work)),
        "executor.submit": lambda work: executor(lambda pool: pool.submit(work).result()),
        "executor.map": lambda work: executor(lambda pool: list(pool.map(lambda _: work(), [1]))),
        "executor.Thread": lambda work: OWN["executor.submit"](lambda: OWN["Thread"](work)),
        "executor.initializer": lambda work: executor(lambda pool: pool.submit(int).result(), initializer=work),
        "executor.callback": lambda work: executor(lambda pool: callback(pool, work)),
        "executor.dropped": lambda work: ThreadPoolExecutor().submit(work).result(),
        "ThreadPool.apply": lambda work: pool(lambda pool: pool.apply(work)),
        "ThreadPool.map": lambda work: pool(lambda pool: pool.map(lambda _: work(), [1])),
        "ThreadPool.starmap": lambda work: pool(lambda pool: pool.starmap(func=work, iterable=[()])),
        "ThreadPool.imap": lambda work: pool(lambda pool: list(pool.imap(lambda _: work(), [1]))),
        "ThreadPool.iterable": lambda work: pool(lambda pool: list(pool.imap_unordered(str, read_lazily(work)))),
        "ThreadPool.initializer": lambda work: pool(lambda pool: pool.apply(int), work),
        "ThreadPool.callback": lambda work: pool(lambda pool: pool.apply_async(int, callback=lambda _: work()).get()),
        "run.to_thread": lambda work: asyncio.run(in_thread(work)),
        "run.run_in_executor": lambda work: asyncio.run(in_executor(None, work)),
        "run.anyio": lambda work: anyio.run(run_sync, work),
        "async_to_sync.to_thread": lambda work: async_to_sync(in_thread)(work),
    }
    # These threads serve every job of the process.
    SHARED = {
        "shared.executor": lambda work: EXECUTOR.submit(work).result(),
        "shared.callback": lambda work: callback(EXECUTOR, work),
        "shared.ThreadPool": lambda work: shared_pool().apply(work),
        "shared.ProcessPoolExecutor": lambda work: callback(shared_processes(), work),
        "shared.loop": lambda work: asyncio.run_coroutine_threadsafe(in_orm_thread(work), shared_loop()).result(),
        "run.sync_to_async": lambda work: asyncio.run(in_orm_thread(work)),
        "Thread.run.sync_to_async": lambda work: OWN["Thread"](lambda: asyncio.run(in_orm_thread(work))),
        "async_to_sync.sync_to_async": lambda work: async_to_sync(in_orm_thread)(work),
    }
    ASYNC = {
        "async.sync_to_async": in_orm_thread,
        "async.insensitive": lambda work: sync_to_async(work, thread_sensitive=False)(),
        "async.to_thread": in_thread,
        "async.task": in_task,
        "async.run_in_executor": lambda work: in_executor(None, work),
        "async.executor": lambda work: in_executor(EXECUTOR, work),
        "async.anyio": lambda work: run_sync(work),
        "async.Thread": lambda work: sync_to_async(OWN["Thread"])(work),
    }
"""
SCHEMAS = """
    from django_belay import Shared
    from django_tenants.utils import schema_context

    def note_schema(name):
        # A tenant's code gets its row, and not only the schema's name.
        note(f"{name} {query('SELECT current_schema()')} {hasattr(connection.tenant, 'pk')}")

    @step
    def noted(name: str):
        note_schema(name)

    @job(max_attempts=1)
    def enqueued(name: str):
        note_schema(name)

    def work(way, schema):
        note_schema(f"{schema} {way} query")
        noted(f"{schema} {way} step")
        enqueued.enqueue(f"{schema} {way} enqueue")

    @job(max_attempts=1, serial=Shared("all", across="schemas"))
    def every_way(schema: str):
        for way, hand_over in (OWN | SHARED).items():
            hand_over(lambda: work(way, schema))

    @job(max_attempts=1, serial=Shared("all", across="schemas"))
    async def every_async_way(schema: str):
        for way, hand_over in ASYNC.items():
            await hand_over(lambda: work(way, schema))
"""


def run(project, runner):
    if runner == "drain":
        project.python("drain()")
    else:
        project.work()
    assert [job for job in project.jobs() if job["state"] != "succeeded"] == []


@both_storages
@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_work_runs_in_the_schema_that_hands_it_over(project, runner):
    tenant_site.create(project, WAYS + SCHEMAS)
    ways = project.python("""
        for schema in "north", "public", "south":
            with schema_context(schema):
                every_way.enqueue(schema), every_async_way.enqueue(schema)
        print(*OWN, *SHARED, *ASYNC)
    """).split()
    run(project, runner)
    assert sorted(project.notes()) == sorted(
        f"{schema} {way} {action} {schema} {schema != 'public'}"
        for schema in ("north", "public", "south")
        for way in ways
        for action in ("query", "step", "enqueue")
    )


def test_threads_of_other_kinds_of_job_run_in_its_schema(project):
    jobs = """
    def some_ways(kind):
        for way in "Thread", "executor.map", "ThreadPool.map", "run.sync_to_async":
            (OWN | SHARED)[way](lambda: note_schema(kind))

    @job(max_attempts=1, isolation="process")
    def isolated():
        some_ways("isolated")

    @job(max_attempts=1, queue="chunks", chunk=Chunk(size=2, gather=0.1))
    def chunked(items: list[dict]):
        some_ways("chunk")

    from tenant_schemas_celery.app import CeleryApp

    app = CeleryApp(broker="memory://")

    @app.task
    def task():
        some_ways("task")

    @job(max_attempts=1)
    def switches():
        with schema_context("south"):
            some_ways("switched")
        with schema_context("public"):
            some_ways("left")
    """
    tenant_site.create(project, WAYS + SCHEMAS + jobs, CELERY={"APP": "shop.jobs.app"})
    project.python("""
        with schema_context("north"):
            isolated.enqueue(), chunked.enqueue(), task.delay(), switches.enqueue()
    """)
    run(project, "worker")
    notes = [f"{kind} north True" for kind in ("chunk", "isolated", "task")]
    notes += "left public False", "switched south False"
    assert sorted(project.notes()) == sorted(notes * 4)


def test_daemon_does_not_keep_the_schema_of_its_first_job(project):
    jobs = """
    import queue

    @functools.cache
    def get_audit_log():
        entries = queue.Queue()

        def write():
            while True:
                note_schema(entries.get()), entries.task_done()

        threading.Thread(target=write, daemon=True).start()
        return entries

    @job(max_attempts=1)
    def audit(name: str):
        get_audit_log().put(name), get_audit_log().join()
    """
    tenant_site.create(project, WAYS + SCHEMAS + jobs)
    project.python("""
        for schema in "north", "south", "public":
            with schema_context(schema):
                audit.enqueue(schema), drain()
    """)
    assert project.notes() == ["north public False", "south public False", "public public False"]


@both_storages
@pytest.mark.parametrize("app", ["celery", "tenant_schemas_celery.app"])
def test_synchronous_send_on_an_event_loop_keeps_the_jobs_schema(project, app):
    jobs = f"""
    from django.core.exceptions import SynchronousOnlyOperation
    from {app} import {"Celery" if app == "celery" else "CeleryApp"} as App

    app = App(broker="memory://")

    @app.task
    def task(name):
        note_schema(name)

    async def send(name):
        task.delay(name)
        with schema_context("south"):
            task.delay(name + " chosen")
        try:
            enqueued.enqueue(name + " job")
        except SynchronousOnlyOperation:
            await enqueued.aenqueue(name + " job")

    @job(max_attempts=1)
    async def on_loop():
        await send("async")

    @job(max_attempts=1)
    def under_run():
        asyncio.run(send("run"))
    """
    tenant_site.create(project, WAYS + SCHEMAS + jobs, CELERY={"APP": "shop.jobs.app"})
    project.python("with schema_context('north'): on_loop.enqueue(), under_run.enqueue()")
    run(project, "drain")
    assert sorted(project.notes()) == [
        f"{name} {rest} True" for name in ("async", "run") for rest in ("chosen south", "job north", "north")
    ]


def test_code_that_chooses_a_schema_keeps_it(project):
    jobs = """
    def enter(schema):
        connection.set_schema(schema)

    @job(max_attempts=1)
    def with_initializer():
        with ThreadPoolExecutor(1, initializer=enter, initargs=["north"]) as pool:
            pool.submit(note_schema, "initializer").result()
            with schema_context("south"):
                pool.submit(note_schema, "guest").result()
            pool.submit(note_schema, "afterwards").result()

    async def switch_and_return(name):
        block = schema_context("north")
        await sync_to_async(block.__enter__)()
        await sync_to_async(note_schema)(name)
        await asyncio.to_thread(note_schema, f"{name} thread")
        await sync_to_async(block.__exit__)(None, None, None)
        await sync_to_async(note_schema)(f"{name} afterwards")

    @job(max_attempts=1)
    def under_run():
        asyncio.run(switch_and_return("run"))

    @job(max_attempts=1)
    async def with_async_switch():
        await switch_and_return("async")

    @job(max_attempts=1)
    async def beside_a_switch():
        entered, done = threading.Event(), threading.Event()

        def visit():
            with schema_context("north"):
                entered.set()
                done.wait(30)

        visitor = asyncio.create_task(sync_to_async(visit)())
        await asyncio.to_thread(entered.wait, 30)
        await asyncio.to_thread(note_schema, "sibling")
        done.set()
        await visitor

    @job(max_attempts=1)
    async def from_a_thread():
        def visit():
            with schema_context("north"):
                asyncio.run(in_thread(lambda: note_schema("nested")))

        await asyncio.to_thread(visit)
    """
    tenant_site.create(project, WAYS + SCHEMAS + jobs)
    project.python("""
        for kind in with_initializer, under_run, with_async_switch:
            kind.enqueue(), drain()
        with schema_context("south"):
            for kind in beside_a_switch, from_a_thread:
                kind.enqueue(), drain()
            OWN["Thread"](lambda: note_schema("no job"))
    """)
    assert [line.rpartition(" ")[0] for line in project.notes()] == [
        *("initializer north", "guest south", "afterwards north"),
        *("run north", "run thread north", "run afterwards public"),
        *("async north", "async thread north", "async afterwards public"),
        *("sibling south", "nested north", "no job public"),
    ]


CONNECTIONS = """
    opened = {}  # The references keep the garbage collector from closing them.

    def connect(way, fails=False):
        query("SELECT 1")
        opened.setdefault(way, []).append(connection.connection)
        if fails:
            raise ValueError

    def list_open(ways):
        return [way for way in ways if not all(one.closed for one in opened[way])]

    @job(max_attempts=1, serial="all")
    def every_way():
        for way, hand_over in (OWN | SHARED).items():
            hand_over(lambda: connect(way))
        OWN["Thread"](lambda: connect("failure", fails=True))
        join(threading.Thread(target=connect, args=["daemon"], daemon=True))

    @job(max_attempts=1, serial="all")
    async def every_async_way():
        for way, hand_over in ASYNC.items():
            await hand_over(lambda: connect(way))

    @job(max_attempts=1, serial="all")
    def report():
        own = [*OWN, "failure", "daemon", "async.Thread", "async.anyio"]
        deadline = time.monotonic() + 10
        while list_open(own) and time.monotonic() < deadline:  # Some pools don't wait for their threads.
            time.sleep(0.02)
        note(f"open: {list_open(own)}")
        kept = {way: {one for one in all if not one.closed} for way, all in opened.items()}
        # Each thread that is left has one connection, whatever the number of jobs.
        note(f"growing: {[way for way in (*SHARED, *ASYNC) if len(kept[way]) > 2]}")
"""


@both_storages
@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_thread_closes_its_connections_when_it_ends(project, runner):
    project.create(WAYS + CONNECTIONS)
    project.python("[kind.enqueue() for kind in (*[every_way, every_async_way] * 4, report)]")
    run(project, runner)
    assert project.notes() == ["open: []", "growing: []"]


def test_threads_return_their_connections_to_djangos_pool(project):
    jobs = """
    @job(max_attempts=1, serial="all")
    def count():
        together = threading.Barrier(2, timeout=30)
        executor(lambda pool: list(pool.map(lambda _: (query("SELECT 1"), together.wait()), range(2))))
    """
    project.create(
        WAYS + jobs, 'DATABASES["default"]["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 3, "timeout": 10}'
    )
    project.python("[count.enqueue() for _ in range(4)]")
    run(project, "worker")


def test_thread_leaves_a_connection_that_it_shares_open(project):
    jobs = """
    @job(max_attempts=1)
    def lend():
        lent = connections["default"]
        lent.inc_thread_sharing()

        def borrow():
            connections["default"] = lent
            query("CREATE TEMPORARY TABLE kept AS SELECT 7")

        OWN["Thread"](borrow)
        note(query("TABLE kept"))
    """
    project.create(WAYS + jobs)
    project.python("lend.enqueue(), drain()")
    assert project.notes() == ["7"]
