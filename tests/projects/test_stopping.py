"""A stopped attempt frees its slot, and its queries and programs stop with it."""

import os
import signal
from textwrap import dedent

import psutil
import pytest

from tests.projects.project import both_storages
from tests.projects.stopping_helpers import is_running

FAST = {"BACKOFF": [0.1], "SWEEP_INTERVAL": 0.2, "QUEUES": {"default": 30, "chunks": 10}}
SLEEPING = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"

# One job of each type, each calling body(name, how, attempt).
EVERY_TYPE = """
from asgiref.sync import sync_to_async
from django_belay import Chunk

@job(**OPTIONS)
def plain(ctx, how: str):
    return body(f"plain-{how}", how, ctx.attempt)

@job(**OPTIONS)
async def awaited(ctx, how: str):
    return await sync_to_async(body)(f"awaited-{how}", how, ctx.attempt)

@job(**OPTIONS, isolation="process")
def isolated(ctx, how: str):
    return body(f"isolated-{how}", how, ctx.attempt)

@job(**OPTIONS, queue="chunks", chunk=Chunk(size=2, gather=0))
def chunked(ctx, items: list[dict]):
    how = items[0]["how"]
    return [body(f"chunked-{how}", how, ctx.jobs[0].attempt)] * len(items)

def enqueue_all(how):
    for kind in plain, awaited, isolated, chunked:
        kind.enqueue(how=how)
"""


def create(project, body, options, **belay):
    project.create(f"OPTIONS = {options!r}\n{dedent(body)}{EVERY_TYPE}", **{**FAST, **belay})


def assert_retried_after_a_timeout(jobs, count):
    assert [(job["state"], job["result"]) for job in jobs] == [("succeeded", "alone")] * count, jobs
    assert all("timeout of 2 s" in job["errors"][0] for job in jobs), jobs


@both_storages
def test_blocked_jobs_time_out_and_release_their_slots_and_locks(project):
    body = """
        import socket

        def body(name, how, attempt):
            query("SELECT pg_advisory_lock(hashtext(%s))", name)
            if attempt == 1:
                ours, silent = socket.socketpair()
                ours.recv(1)
            return "alone"

        @job(queue="other", max_attempts=1)
        def bystander():  # Keeps the first process alive.
            wait_for("go")
    """
    queues = {"default": 3, "chunks": 1, "other": 1}
    create(project, body, {"timeout": 2, "max_attempts": 2}, SHUTDOWN_GRACE=0.5, QUEUES=queues)
    project.python("bystander.enqueue(); enqueue_all('recv')")
    worker = project.start_worker("--until-empty", "-v2")
    project.until(lambda: project.log().count("(outcome: succeeded)") == 4)
    project.write("go")
    assert worker.wait(60) == 0
    bystander, *jobs = project.jobs()
    assert bystander["state"] == "succeeded"
    assert_retried_after_a_timeout(jobs, 4)


def test_blocked_to_thread_calls_do_not_starve_other_async_jobs(project):
    project.create(
        """
        import asyncio

        @job(timeout=1, max_attempts=1)
        async def blocked():
            await asyncio.gather(*(asyncio.to_thread(time.sleep, 600) for _ in range(32)))

        @job(timeout=10, max_attempts=1)
        async def healthy():
            await asyncio.sleep(0.5)
            await asyncio.to_thread(note, "ran")
        """,
        SHUTDOWN_GRACE=0.5,
    )
    project.python("blocked.enqueue(); healthy.enqueue()")
    project.work()
    assert project.notes() == ["ran"]


def test_ctrl_c_in_a_terminal_lets_the_programs_of_jobs_finish(project):
    project.create("""
        @job(max_attempts=1)
        def convert():
            note(os.system("echo started >> notes; until [ -e go ]; do sleep 0.1; done; exit 3"))
    """)
    project.python("convert.enqueue()")
    keyboard, terminal = os.openpty()
    # The first terminal that a session leader opens becomes its controlling terminal.
    manage = (project.path / "manage.py").read_text()
    project.write("manage.py", f"terminal = open({os.ttyname(terminal)!r})\n{manage}")
    with open(keyboard, "wb", buffering=0) as keys, open(terminal):
        worker = project.start_worker()
        project.until(project.notes)
        keys.write(b"\x03")
        project.until(lambda: "Stopping." in project.log())
        project.write("go")
        assert worker.wait(60) == 0
    assert project.notes() == ["started", str(3 << 8)]


def test_a_timeout_cancels_the_running_query(project):
    body = """
        def body(name, how, attempt):
            query("SELECT pg_advisory_xact_lock(hashtext(%s)), pg_sleep(%s)", name, 600 * (attempt == 1))
            return "alone"
    """
    create(project, body, {"timeout": 2, "max_attempts": 2}, SHUTDOWN_GRACE=600)
    project.python("enqueue_all('query')")
    project.work()
    assert_retried_after_a_timeout(project.jobs(), 4)


@pytest.mark.parametrize("storage", ["journal"])
def test_a_stopped_job_releases_an_sqlite_database(project):
    project.create(
        """
        @job(timeout=2, max_attempts=1)
        def write(then: str):
            with transaction.atomic():
                query("CREATE TABLE notes (text)")
                if then == "query":
                    query("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n")
                elif then == "block":
                    time.sleep(600)
        """,
        'DATABASES["default"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db"}',
        migrate=False,
        QUEUES={"default": 1},
        SHUTDOWN_GRACE=2,
    )
    project.python("for then in 'query', 'block', 'commit': write.enqueue(then)")
    assert project.work().count("abandoning") == 1
    assert [job["state"] for job in project.jobs()] == ["failed", "failed", "succeeded"]


def test_programs_are_gone_before_the_next_attempt(project):
    body = """
        import multiprocessing, psutil

        def body(name, how, attempt):
            if attempt > 1:
                pid = int(Path(name).read_text())
                return "alone" if not psutil.pid_exists(pid) or psutil.Process(pid).status() == "zombie" else pid
            script = f"trap '' TERM; sleep 100 & echo $! > {name}"
            if how == "run":
                subprocess.run(f"{script}; wait", shell=True, env={}, timeout=100)
            elif how == "orphan":
                subprocess.run(script, shell=True, capture_output=True)
            elif how == "threads":
                from concurrent.futures import ThreadPoolExecutor
                with ThreadPoolExecutor() as threads:
                    threads.submit(subprocess.run, f"{script}; wait", shell=True)
            elif how == "system":
                os.system(f"{script}; wait")
            else:
                process = multiprocessing.get_context("spawn").Process(target=time.sleep, args=[100])
                process.start()
                Path(name).write_text(str(process.pid))
                process.join()

        @job(max_attempts=1)
        def neighbor():
            subprocess.run(["sleep", "4"], check=True)
    """
    create(project, body, {"timeout": 2, "max_attempts": 2}, SHUTDOWN_GRACE=600)
    project.python("""
        neighbor.enqueue()
        enqueue_all("run")
        plain.enqueue_many([{"how": how} for how in ("orphan", "system", "threads", "multiprocessing")])
    """)
    project.work()
    neighbor, *jobs = project.jobs()
    assert neighbor["state"] == "succeeded"
    assert_retried_after_a_timeout(jobs, 8)


def test_a_timeout_spares_cleanup_queries_and_a_shared_process_pool(project):
    project.create(
        """
        import multiprocessing
        from concurrent.futures import ProcessPoolExecutor

        shared = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))

        @job(timeout=2, max_attempts=1)
        def slow():
            try:
                shared.submit(abs, -1)
                query("SELECT 1")
                wait_for("never")
            finally:
                note(query("SELECT 1, pg_sleep(0.05)"))

        @job(max_attempts=1)
        def last():
            note(shared.submit(abs, -2).result())
        """,
        QUEUES={"default": 1},
    )
    project.python("slow.enqueue_many([{}] * 3); last.enqueue()")
    project.work()
    assert project.notes() == ["1"] * 3 + ["2"]


@pytest.mark.parametrize("reason", ["shutdown", "crash", "lost lease"])
def test_queries_and_programs_stop_for_other_reasons_than_a_timeout(project, reason):
    body = """
        def body(name, how, attempt):
            note(subprocess.Popen(["sleep", "600"]).pid)
            query("SELECT pg_sleep(600)")
    """
    create(project, body, {"max_attempts": 1}, SHUTDOWN_GRACE=0.2, LEASE_TTL=3)
    project.python("enqueue_all('both')")
    worker = project.start_worker()
    project.until(lambda: len(project.sql(SLEEPING) or ()) == 4)
    if reason == "shutdown":
        worker.terminate()
    elif reason == "crash":
        os.kill(psutil.Process(worker.pid).children()[0].pid, signal.SIGKILL)
    else:
        project.sql("UPDATE belay_jobs SET leased_by = 'other', lease_until = now() + interval '1 hour'")
    project.until(lambda: not project.sql(SLEEPING) and not any(map(is_running, project.notes())))


def test_programs_get_default_signal_handlers(project):
    body = """
        def body(name, how, attempt):
            program = subprocess.Popen(["sleep", "10"])
            program.send_signal(signal.SIGINT)
            return program.wait()
    """
    create(project, body, {"max_attempts": 1})
    project.python("enqueue_all('signal')")
    project.work()
    assert [job["result"] for job in project.jobs()] == [-signal.SIGINT] * 4


@both_storages
def test_a_crashing_job_does_not_use_up_the_attempts_of_its_neighbors(project):
    body = """
        def body(name, how, attempt):
            if how == "crash":
                while len(Path("notes").read_text().split()) < 4 * attempt:
                    time.sleep(0.02)
                Path(f"crash-{attempt}").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            note(name)
            wait_for("crash-2")
            time.sleep(0.3)
    """
    create(project, body, {"max_attempts": 2}, LEASE_TTL=3)
    project.write("notes")
    project.python("plain.enqueue('crash'); enqueue_all('wait')")
    project.work()
    culprit, *neighbors = project.jobs()
    assert "killed by SIGKILL" in culprit["errors"][-1]
    assert [job["state"] for job in neighbors] == ["succeeded"] * 4


def test_an_isolated_process_exits_like_an_interpreter(project):
    project.create(
        """
        import atexit, ctypes, tempfile, threading

        shared = tempfile.TemporaryDirectory(dir=".")

        class Report:
            file = open("unclosed", "a")

        @job(isolation="process", max_attempts=1)
        def talk():
            assert os.path.isdir(shared.name)
            print("from Python")
            ctypes.CDLL(None).puts(b"from C")
            Report.file.write("x")
            atexit.register(note, "atexit")
            threading.Timer(0.2, note, ["thread"]).start()
        """,
        QUEUES={"default": 1},
    )
    project.python("talk.enqueue_many([{}] * 2)")
    log = project.work()
    assert (log.count("from Python"), log.count("from C")) == (2, 2)
    assert project.notes() == ["thread", "atexit"] * 2
    assert (project.path / "unclosed").read_text() == "xx"


def test_cancelled_error_after_a_timeout_is_recorded_as_the_timeout(project):
    project.create(
        """
        import asyncio
        from django_belay import Chunk

        def raise_cancelled_error():
            try:
                wait_for("never")
            except BaseException:
                raise asyncio.CancelledError from None  # An event loop in the job can do this.

        @job(timeout=2, max_attempts=1)
        def plain():
            raise_cancelled_error()

        @job(timeout=2, max_attempts=1, queue="chunks", chunk=Chunk(size=1))
        def chunked(items):
            raise_cancelled_error()

        @job(timeout=2, max_attempts=1)
        async def coroutine():
            await asyncio.sleep(600)
        """,
        QUEUES={"default": 2, "chunks": 1},
    )
    project.python("plain.enqueue(); chunked.enqueue(); coroutine.enqueue()")
    project.work()
    errors = project.sql("SELECT errors->0->>'type', errors->0->>'location' FROM belay_jobs ORDER BY id")
    assert [kind for kind, _ in errors] == ["django_belay.exceptions.Timeout"] * 3
    assert [location.split()[-1] for _, location in errors] == [*["raise_cancelled_error"] * 2, "coroutine"]


@both_storages
def test_shutdown_ends_jobs_with_one_attempt_only_if_their_code_is_at_work(project):
    body = """
        import socket
        from django_belay import step

        def body(name, how, attempt):
            note(name)
            if how == "blocked":  # No exception reaches it.
                ours, silent = socket.socketpair()
                ours.recv(1)
            wait_for("never")

        @step(max_attempts=2, backoff=[20], wait_in_place=30)
        def flaky():
            note("flaky")
            raise ConnectionError

        @job(max_attempts=1)
        def backs_off():
            flaky()

        @step
        def refund():
            note("refund")

        @step(undo=refund)
        def charge():
            pass

        @job(max_attempts=1)
        def order():
            charge()
            body("order", "loop", 1)

        @job(max_attempts=2)
        def repeatable():
            body("repeatable", "loop", 1)
    """
    create(project, body, {"max_attempts": 1}, SHUTDOWN_GRACE=0)
    project.python("enqueue_all('loop'); backs_off.enqueue(); order.enqueue(); repeatable.enqueue()")
    worker = project.start_worker()
    project.until(lambda: len(project.notes()) == 7)
    project.python("enqueue_all('blocked')")
    project.until(lambda: len(project.notes()) == 11)
    worker.terminate()
    assert worker.wait(60) == 0

    states = {(one["kind"].removeprefix("shop."), one["state"]) for one in project.jobs()}
    failed = {(kind, "failed") for kind in ("plain", "awaited", "isolated", "chunked")}
    assert states == failed | {("backs_off", "ready"), ("order", "paused"), ("repeatable", "ready")}, (
        project.log()
    )
    assert "refund" not in project.notes()


# The worker checks all of its runs at once, so when it stops witness(), it has seen the earlier requests too.
CHUNKS = """
from django_belay import Chunk

def pause():
    note("paused")
    wait_for("go")

@job(queue="load", chunk=Chunk(size=3, gather=10))
def load(ctx, items: list[dict]):
    with transaction.atomic():
        for index, item in enumerate(items):
            query("INSERT INTO loaded VALUES (%s)", item["number"])
            ctx.succeed(index)
            if index == 0:
                pause()

@job(queue="mail", chunk=Chunk(size=3, gather=10))
def mail(items: list[dict]):
    for index, item in enumerate(items):
        note(f"mailed {item['number']}")
        if index == 0:
            pause()

@job
def witness():
    note("watching")
    try:
        wait_for("never")
    finally:
        note("stopped")
"""


def interrupt_in_chunk(project, kind, numbers):
    """Interrupt some jobs of a running chunk of three, and return the final states of all three."""
    project.create(CHUNKS, QUEUES={"default": 1, "load": 1, "mail": 1})
    project.sql("CREATE TABLE loaded (number integer)")
    ids = project.python(f"print(*({kind}.enqueue(number=number).id for number in range(3)))").split()
    worker = project.start_worker("--until-empty")
    project.until(lambda: "paused" in project.notes())
    project.manage("belay_jobs", "cancel", *(ids[number] for number in numbers), "--interrupt")
    if len(numbers) < len(ids):
        witness = project.python("print(witness.enqueue().id)")
        project.until(lambda: "watching" in project.notes())
        project.python(f"get_job({witness}).cancel(interrupt=True)")
        project.until(lambda: "stopped" in project.notes())
        project.write("go")
    assert worker.wait(60) == 0
    return [job["state"] for job in project.jobs()[:3]]


@both_storages
@pytest.mark.parametrize(
    ("numbers", "state", "rows"), [([2], "succeeded", [(0,), (1,), (2,)]), ([0, 1, 2], "cancelled", [])]
)
def test_jobs_of_an_interrupted_chunk_succeed_only_with_their_rows(project, numbers, state, rows):
    assert interrupt_in_chunk(project, "load", numbers) == [state] * 3
    assert project.sql("SELECT number FROM loaded ORDER BY number") == rows


@both_storages
def test_interrupting_one_job_of_a_chunk_repeats_no_work(project):
    states = interrupt_in_chunk(project, "mail", [2])
    assert [note for note in project.notes() if "mailed" in note] == ["mailed 0", "mailed 1", "mailed 2"]
    assert states == ["succeeded"] * 3


@both_storages
@pytest.mark.parametrize("cause", ["timeout", "shutdown", "exception", "loop"])
def test_failure_withdraws_only_the_successes_that_it_rolls_back(project, cause):
    jobs = """
        from django_belay import Chunk

        @job(queue="chunks", chunk=Chunk(size=2, gather=2), timeout=TIMEOUT)
        def load(ctx, items: list[dict]):
            for index, item in enumerate(items):
                with transaction.atomic():
                    query("INSERT INTO loaded VALUES (%s)", item["number"])
                    ctx.succeed(index)
                    if index == 1:
                        note("paused")
                        STOP
    """
    # On Python 3.14, an interrupt in this loop skips the end of the block.
    loop = "for n in range(10**12):\n" + " " * 28 + "if n < 0: break"
    stop = {"exception": "raise OSError", "loop": loop}.get(cause, 'wait_for("never")')
    jobs = jobs.replace("STOP", stop).replace("TIMEOUT", "600" if cause == "shutdown" else "3")
    project.create(jobs, SHUTDOWN_GRACE=2, **FAST)
    project.sql("CREATE TABLE loaded (number integer)")
    project.python("load.enqueue(number=0); load.enqueue(number=1)")
    if cause == "shutdown":
        worker = project.start_worker()
        project.until(project.notes)
        worker.terminate()
        worker.wait(60)
    project.work()
    assert [job["state"] for job in project.jobs()] == ["succeeded"] * 2
    assert project.sql("SELECT number FROM loaded ORDER BY number") == [(0,), (1,)]
