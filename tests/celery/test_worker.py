"""The startup of a worker and its processes, the errors that it reports, and Celery's embedded test worker."""

from textwrap import dedent

import pytest

from tests.celery.bridge_helpers import call, create, kill, skip_backoff, summary
from tests.celery.worker_helpers import start_backlog
from tests.projects.forks_helpers import TELEMETRY
from tests.projects.project import both_storages

STARTUP = """
    from contextvars import ContextVar
    from celery import bootsteps
    from django.utils import timezone

    tenant = ContextVar("tenant", default=None)

    class Connect(bootsteps.Step):
        def __init__(self, parent, **kwargs):
            signals.task_prerun.connect(self.on_prerun)

        def on_prerun(self, **kwargs):
            note("bootstep")

    app.steps["worker"].add(Connect)

    for name in ("celeryd_after_setup", "worker_ready", "worker_shutting_down", "worker_shutdown"):
        getattr(signals, name).connect(lambda signal, **kwargs: note(signal.name), weak=False)

    @signals.worker_process_init.connect
    def warm_up(**kwargs):
        time.sleep(float(os.environ["WARM_UP_S"]))
        tenant.set("acme")
        timezone.activate("Asia/Tokyo")

    @app.task
    def look():
        note(f"{tenant.get()} {timezone.get_current_timezone_name()}")
"""


@pytest.mark.parametrize("isolation", ["process", "thread"])
def test_startup_signals_and_bootsteps(project, isolation):
    has_limit = isolation == "process"
    settings = f"""
        import os
        os.environ["WARM_UP_S"] = "{2.5 if has_limit else 0}"
        CELERY_TASK_TIME_LIMIT = {2 if has_limit else None}
    """
    create(project, STARTUP, settings, celery={"ISOLATION": isolation})
    call(project, "look.delay(); look.delay()")
    project.work("--concurrency=1")
    assert summary(project) == [("look", "succeeded", 1)] * 2
    notes = project.notes()
    assert [note for note in notes if "_" not in note] == ["bootstep", "acme Asia/Tokyo"] * 2
    assert notes[0] == "celeryd_after_setup"
    assert notes.count("celeryd_after_setup") == (3 if isolation == "process" else 2)  # With the fork server.
    assert [note for note in notes if note.startswith("worker_")] == [
        "worker_ready",
        "worker_shutting_down",
        "worker_shutdown",
    ]


def test_tasks_in_threads_share_no_state_that_startup_created(project):
    tasks = """
        import decimal, threading
        from asgiref.sync import async_to_sync
        from django.core.cache import caches
        from django.utils import timezone

        decimal.getcontext().prec = 10
        timezone.activate("UTC")
        caches["default"]
        both = threading.Barrier(2, timeout=60)

        @async_to_sync
        async def get_client():
            return caches["default"]

        @app.task
        def change(number):
            client, precision = get_client(), decimal.getcontext().prec
            both.wait()
            decimal.getcontext().prec = client.number = number
            timezone.activate(f"Etc/GMT+{number}")
            both.wait()
            note(f"{precision} {decimal.getcontext().prec} {client.number} {timezone.get_current_timezone()}")
    """
    create(project, tasks, celery={"ISOLATION": "thread"}, QUEUES={"celery": 2})
    call(project, "change.delay(3); change.delay(4)")
    project.work()
    assert sorted(project.notes()) == ["10 3 3 Etc/GMT+3", "10 4 4 Etc/GMT+4"]


def test_event_loop_that_a_process_starts_with_stays_in_place(project):
    pytest.importorskip("playwright")
    tasks = """
        import asyncio
        from playwright.sync_api import sync_playwright

        signals.worker_process_init.connect(lambda **_: sync_playwright().start(), weak=False)

        @app.task
        def look():
            note(asyncio.get_running_loop().is_running())
    """
    project.environment["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"
    create(project, tasks)
    call(project, "look.delay(); look.delay()")
    assert "left an event loop" not in project.work("--concurrency=1")
    assert project.notes() == ["True"] * 2


@pytest.mark.parametrize("isolation", ["process", "thread"])
def test_task_that_exits_with_status_zero_fails_at_once(project, isolation):
    tasks = """
        @app.task(acks_late=True, reject_on_worker_lost=True)
        def leave():
            sys.exit(0)
    """
    create(project, tasks, celery={"ISOLATION": isolation})
    task_id = call(project, "print(leave.delay().id)")
    project.work()
    assert summary(project) == [("leave", "failed", 1)]
    result = call(project, f"result = AsyncResult({task_id!r}); print(result.state, repr(result.result))")
    assert result.startswith("FAILURE WorkerLostError('The job called sys.exit() with status 0")


@pytest.mark.parametrize(("options", "loads"), [((), 2), (("--preload",), 1)])
def test_tasks_share_the_load_of_the_command(project, options, loads):
    """Without the option, other jobs keep a load of their own, with its threads and connections."""
    tasks = """
        import atexit, threading
        from django_belay import job

        note("load")
        thread = threading.Thread(target=wait_for, args=["never"], daemon=True)
        thread.start()
        own = connection.get_new_connection(connection.get_connection_params())
        atexit.register(own.close)

        @job(max_attempts=1)
        def native():
            wait_for("exited")
            note(thread.is_alive() and own.execute("SELECT true").fetchone()[0])

        @app.task
        def first():
            atexit.register(Path("exited").touch)
            native.enqueue()
    """
    create(project, tasks, "CELERY_WORKER_MAX_TASKS_PER_CHILD = 1")
    call(project, "first.delay()")
    project.write("notes")
    (project.path / "exited").unlink(missing_ok=True)
    project.start_worker("--processes=1", *options)
    project.until(lambda: set(project.notes()) - {"load"})
    assert project.notes() == ["load"] * loads + [str(not options)]


def test_replacement_process_runs_the_tasks_that_it_has_loaded(project):
    create(project, "@app.task\ndef first():\n    note('first')\n")
    project.start_worker("-v2", "--processes=1", "--max-jobs=1")
    project.until(lambda: "is ready" in project.log())
    with (project.path / "shop/tasks.py").open("a") as file:
        file.write("\n@app.task\ndef second():\n    note('second')\n")
    call(project, "first.delay()")
    project.until(lambda: project.log().count("is ready") == 2)
    call(project, "second.delay()")
    project.until(lambda: "second" in project.notes() or "ProcessDied" in project.log())
    assert project.notes() == ["first", "second"]


def test_replacement_process_does_not_exceed_the_concurrency(project):
    create(project, "@app.task\ndef slow():\n    note('start'), time.sleep(1.5), note('end')\n")
    call(project, "for _ in range(5): slow.delay()")
    project.work("--preload", "--processes=1", "--concurrency=1", "--max-jobs=1")
    assert project.notes() == ["start", "end"] * 5


def test_idle_processes_exit_except_one(project):
    tasks = """
        from django_belay.engine.isolated import executor

        executor.MAX_IDLE_S = 0.1
        signals.worker_process_shutdown.connect(lambda **_: note("exit"), weak=False)

        @app.task
        def busy():
            note(os.getpid())
            wait_for("go")
    """
    create(project, tasks, "CELERY_WORKER_CONCURRENCY = 3")
    call(project, "for _ in range(3): busy.delay()")
    project.start_worker("--preload")
    project.until(lambda: len(project.notes()) == 3)
    project.write("go")
    project.until(lambda: project.notes().count("exit") == 2)
    call(project, "busy.delay()")
    project.until(lambda: len(project.notes()) == 6)
    assert project.notes()[-1] in project.notes()[:3]


@pytest.mark.merge
@pytest.mark.parametrize("options", [(), pytest.param(("--preload",), marks=pytest.mark.release)])
def test_replaced_task_process_keeps_inherited_files_and_delivers_its_logs(project, options):
    tasks = """
        import atexit, logging.handlers, queue, tempfile
        from django.conf import settings

        scratch = tempfile.mkdtemp(dir=".", prefix="made-")
        atexit.register(os.rmdir, scratch)
        listener = logging.handlers.QueueListener(queue.Queue(), logging.FileHandler("notes"))
        listener.start()
        atexit.register(listener.stop)
        audit = logging.getLogger("audit")
        audit.addHandler(logging.handlers.QueueHandler(listener.queue))
        signals.worker_process_init.connect(lambda **_: audit.error("init"), weak=False)
        signals.worker_process_shutdown.connect(lambda **_: audit.error("exit"), weak=False)

        @app.task
        def look():
            audit.error(os.path.exists(settings.KEY_FILE) and os.path.exists(scratch))
    """
    settings = """
        import tempfile
        key = tempfile.NamedTemporaryFile(dir=".", prefix="made-")
        KEY_FILE = key.name
        CELERY_WORKER_CONCURRENCY = CELERY_WORKER_MAX_TASKS_PER_CHILD = 1
    """
    create(project, tasks, dedent(settings))
    call(project, "look.delay(); look.delay()")
    before = set(project.path.glob("made-*"))
    assert "QueueHandler" not in project.work(*options)
    assert project.notes() == ["init", "True", "exit"] * 2
    project.until(lambda: set(project.path.glob("made-*")) == before)


def test_task_process_flushes_sentry_and_opentelemetry(project):
    create(project, dedent(TELEMETRY) + "work = app.task(work)", "CELERY_WORKER_MAX_TASKS_PER_CHILD = 1")
    call(project, "work.delay('a'); work.delay('b')")
    project.work("--concurrency=1")
    output = "".join(project.notes())
    expected = {f"{kind}-{name}": 1 for kind in ("event", "span", "log", "metric") for name in "ab"}
    assert {text: output.count(text) for text in expected} == expected


@pytest.mark.parametrize("has_setup_receiver", [False, True])
def test_logging_signals_keep_the_handlers_of_django(project, has_setup_receiver):
    tasks = f"""
        from celery.utils.log import get_task_logger

        for name in ["after_setup_logger", "after_setup_task_logger"] + ["setup_logging"] * {has_setup_receiver}:
            getattr(signals, name).connect(lambda signal, **kwargs: note(signal.name), weak=False)

        @app.task
        def speak():
            get_task_logger(__name__).warning("stock is low")
    """
    settings = """
        handler = {"class": "logging.FileHandler", "filename": "site.log"}
        LOGGING = {"version": 1, "disable_existing_loggers": False, "handlers": {"file": handler}}
        LOGGING["root"] = {"handlers": ["file"]}
    """
    create(project, tasks, settings, celery={"ISOLATION": "thread"})
    call(project, "speak.delay()")
    assert "belay.W019" not in project.work()
    sent = ["setup_logging"] if has_setup_receiver else ["after_setup_logger", "after_setup_task_logger"]
    assert project.notes() == sent
    assert (project.path / "site.log").read_text().count("stock is low") == 1


PRINTS = """
    import logging, sys
    from django_belay import job

    @app.task
    def report():
        print("100% done")
        print("12 rows skipped", file=sys.stderr)
        plain.enqueue()

    @job
    def plain() -> None:
        print("from a job", flush=True)
"""
LOG_FILE = """
    handler = {"class": "logging.FileHandler", "filename": "site.log", "formatter": "short"}
    LOGGING = {"version": 1, "disable_existing_loggers": False, "handlers": {"file": handler}}
    LOGGING["formatters"] = {"short": {"format": "%(name)s %(levelname)s %(message)s"}}
    LOGGING["root"] = {"handlers": ["file"], "level": "INFO"}
"""


@pytest.mark.parametrize(
    ("isolation", "change", "level"),
    [
        ("thread", "CELERY_WORKER_REDIRECT_STDOUTS_LEVEL = 'INFO'", "INFO"),
        ("process", "", "WARNING"),
        ("thread", "CELERY_WORKER_REDIRECT_STDOUTS = False", None),
        ("thread", "handler['level'] = 'ERROR'", None),
    ],
)
def test_output_of_tasks_is_redirected(project, isolation, change, level):
    create(project, PRINTS, dedent(LOG_FILE) + change, celery={"ISOLATION": isolation})
    call(project, "report.delay()")
    printed = project.work().splitlines()
    logged = [line for line in (project.path / "site.log").read_text().splitlines() if "redirected" in line]
    lines = ["100% done", "12 rows skipped"]
    assert logged == [f"celery.redirected {level} {line}" for line in lines if level]
    assert [line in printed for line in lines] == [not level] * 2
    assert "from a job" in printed
    assert not any("belay.W019" in line for line in printed)


@pytest.mark.parametrize("flags", [["--queue=celery"], ["--preload"]])
def test_queue_that_a_receiver_adds_is_served(project, flags):
    tasks = """
        @signals.celeryd_after_setup.connect
        def add_queue(sender, instance, **kwargs):
            instance.app.amqp.queues.select_add(f"{sender}.dq")

        @app.task(bind=True)
        def retry_once(self):
            if not self.request.retries:
                raise self.retry(countdown=2)  # --until-empty waits only if the supervisor knows the queue.
    """
    create(project, tasks, celery={"ISOLATION": "thread"}, NODE_NAME="web1")
    call(project, "retry_once.apply_async(queue='belay@web1.dq')")
    project.work(*flags)
    assert summary(project) == [("retry_once", "succeeded", 2)]


def test_unsupported_command_raises(project):
    create(project)
    code = """
        from unittest import TestCase

        for send in (
            lambda: app.control.cancel_consumer("celery"),
            lambda: app.control.broadcast("forget_prices"),
            lambda: app.control.broadcast("forget_prices", reply=True),
        ):
            with TestCase().assertRaises(NotImplementedError) as raised:
                send()
            print(str(raised.exception).split("'")[1])
    """
    assert call(project, code).split() == ["cancel_consumer", "forget_prices", "forget_prices"]


def test_slow_fork_costs_no_attempt(project):
    tasks = """
        from django_belay import job
        from django_belay.engine.isolated import executor

        executor.START_S = 2
        signals.celeryd_after_setup.connect(lambda **_: os.register_at_fork(after_in_child=hold), weak=False)

        def hold():
            while Path("worker.log").read_text().count("is still starting") < 2:
                time.sleep(0.05)

        @job(isolation="process", max_attempts=1)
        def plain() -> None:
            note("plain")
    """
    create(project, tasks)
    call(project, "add.delay(1, 2); plain.enqueue()")
    assert "is still starting" in project.work()
    assert summary(project) == [("add", "succeeded", 1), ("plain", "succeeded", 1)]
    assert project.notes().count("plain") == 1


def test_process_that_never_finishes_starting_is_replaced(project):
    tasks = """
        from celery import signals
        from django_belay.engine.isolated import executor

        executor.START_S, executor.MAX_START_S = 0.25, 4

        @signals.worker_process_init.connect
        def hang_once(**_):
            if not os.path.exists("hung"):
                open("hung", "w").close()
                time.sleep(600)
    """
    create(project, tasks)
    call(project, "add.delay(1, 2)")
    project.work()
    assert summary(project) == [("add", "succeeded", 1)]


def test_retries_and_declared_errors_are_expected(project):
    settings = """
        import sys
        import sentry_sdk
        from sentry_sdk.integrations.celery import CeleryIntegration

        class Print(sentry_sdk.Transport):
            def capture_envelope(self, envelope):
                if event := envelope.get_event():
                    name = event["exception"]["values"][-1]["type"]
                    print("Sentry got", name, file=sys.__stdout__, flush=True)

        # The other integrations would import every model client that is installed.
        options = {"integrations": [CeleryIntegration()], "auto_enabling_integrations": False}
        sentry_sdk.init("http://key@127.0.0.1/1", transport=Print, **options)
    """
    tasks = """
        @app.task(bind=True, autoretry_for=(OSError,), default_retry_delay=0, throws=(KeyError,))
        def flaky(self, is_declared):
            if self.request.retries == 0:
                raise OSError("busy")
            if self.request.retries == 1:
                raise self.retry()
            raise KeyError if is_declared else ValueError
    """
    create(project, tasks, settings)
    call(project, "flaky.delay(True); flaky.delay(False)")
    done = project.manage("belay_worker", "--until-empty")
    assert set(done.stdout.splitlines()) == {"Sentry got ValueError"}
    code = """
        from django_belay.models import Job
        print([[entry.get("expected") for entry in job.errors] for job in Job.objects.order_by("pk")])
    """
    assert call(project, code) == "[[True, True, True], [True, True, None]]"


@both_storages
def test_celerys_test_worker_runs_tasks_without_the_broker(project):
    create(project)
    code = """
        import celery.contrib.testing.tasks
        from celery.contrib.testing.app import TestApp
        from celery.contrib.testing.worker import start_worker
        add.delay(0, 0)
        with start_worker(app, shutdown_timeout=60):
            print(add.delay(1, 2).get(30))
        # The celery_worker fixture does this, with an app of its own.
        with start_worker(TestApp(), shutdown_timeout=60) as worker:
            print(worker.app.AsyncResult(add.delay(3, 4).id).get(30))
        add.delay(0, 0)
    """
    assert call(project, code).split() == ["3", "7"]
    assert summary(project) == [("add", "ready", 0)] * 2


def test_task_claimed_ahead_is_released_if_no_slot_becomes_free(project):
    start_backlog(project, short_s=2)
    # The job keeps the time of its first claim.
    released = "SELECT id FROM belay_jobs WHERE state = 'ready' AND attempt = 0 AND started_at IS NOT NULL"
    project.until(lambda: len(project.sql(released)) == 1)
    assert project.notes() == list("012")
    project.write("go")
    skip_backoff(project)
    assert project.notes() == list("01234")
    assert summary(project) == [("work", "succeeded", 1)] * 5


def test_task_claimed_ahead_is_not_overtaken_while_it_is_released(project):
    free_the_slot_during_the_release = """
        from pathlib import Path
        from django_belay.contract.outcome import Snoozed
        from django_belay.engine.worker.acks import AckWriter

        def send_slowly(self, entries, send=AckWriter._send):
            if any(isinstance(entry.ack.outcome, Snoozed) for entry in entries):
                Path("go").touch()
                time.sleep(1)
            send(self, entries)

        AckWriter._send = send_slowly
    """
    start_backlog(project, short_s=2, setup=free_the_slot_during_the_release)
    skip_backoff(project)
    assert project.notes() == list("01234")


def test_task_claimed_ahead_runs_once_after_a_crash(project):
    worker = start_backlog(project, short_s=600)
    project.until(
        lambda: [job[1] for job in summary(project)[1:]] == ["succeeded", "running", "running", "ready"]
    )
    kill(worker)
    assert project.notes() == list("012")
    project.start_worker()
    skip_backoff(project)
    assert sorted(project.notes()) == list("01234")
    assert summary(project)[2:4] == [("work", "failed", 2), ("work", "succeeded", 2)]


@pytest.mark.parametrize("isolation", ["process", "thread"])
def test_job_log_has_the_messages_of_a_task_logger(project, isolation):
    tasks = """
        import logging
        from celery.utils.log import get_task_logger

        from celery.signals import worker_process_init

        @worker_process_init.connect
        def configure(**kwargs):
            logging.getLogger("celery").setLevel("INFO")
            logging.getLogger("celery.task").propagate = False

        @app.task
        def speak(item):
            get_task_logger(__name__).warning("%s is low", item)
            print(item, "was printed")
    """
    create(project, tasks, celery={"ISOLATION": isolation})
    call(project, "speak.delay('ink'); speak.delay('paper')")
    project.work()
    for job_id, item in (("1", "ink"), ("2", "paper")):
        log = project.manage("belay_jobs", "show", job_id).stdout.partition("Log:")[2]
        assert f"{item} is low" in log
        assert log.count("is low") == log.count("was printed") == 1
        assert "succeeded" not in log
