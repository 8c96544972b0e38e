"""What a fork of the loaded project cleans up, and what it flushes."""

from textwrap import dedent

import pytest

from tests.projects.forks_helpers import TELEMETRY

with_and_without_preload = pytest.mark.parametrize(
    "options", [pytest.param((), marks=pytest.mark.release), ("--preload",)]
)

JOBS = """
    @job(max_attempts=1)
    def threaded(name):
        work(name)

    @job(max_attempts=1, isolation="process")
    def isolated(name):
        work(name)
"""


def run(project, code, *options, **belay):
    """Call ``work()`` in two isolated jobs and a threaded one, and return the log. Only the worker runs ``code``."""
    project.create(JOBS, "atexit.unregister(gc.freeze)", **belay)
    project.python("isolated.enqueue('a'); isolated.enqueue('b'); threaded.enqueue('c')")
    project.write_jobs(dedent(code) + dedent(JOBS))
    log = project.work("--concurrency=1", "--processes=1", *options)
    assert "Traceback" not in log, log
    return log


@pytest.mark.parametrize("options", [(), ("--preload", "--max-jobs=1"), ("--rerun-command",)])
def test_only_the_process_that_made_a_thing_cleans_it_up(project, options):
    code = """
        import multiprocessing.util, tempfile, weakref

        def make(kind):
            return tempfile.mkdtemp(dir=".", prefix=f"made-{kind}-")

        class Directory:
            def __init__(self):
                self.name = make("del")

            def __del__(self, remove=os.rmdir):
                remove(self.name)

        def register():
            weakref.finalize(Directory, os.rmdir, make("finalize"))

        def make_all():
            register()
            multiprocessing.util.Finalize(None, os.rmdir, [make("multiprocessing")], exitpriority=0)
            return [Directory(), tempfile.NamedTemporaryFile(dir=".", prefix="made-file-")]

        def idle():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.pause()

        multiprocessing.get_context("fork").Process(target=idle, daemon=True).start()
        sys.inherited = make_all()
        Directory.in_a_cycle = Directory()
        dropped = [Directory(), tempfile.TemporaryDirectory(dir=".", prefix="made-dropped-")]
        at_import = list(Path().glob("made-*"))
        os.register_at_fork(after_in_child=register)

        def work(name):
            note([path.name for path in at_import if not path.exists()])
            sys.own = make_all()
            dropped.clear()
    """
    run(project, code, *options)
    assert project.notes() == ["[]"] * 3
    project.until(lambda: not list(project.path.glob("made-*")))


@pytest.mark.merge
@with_and_without_preload
def test_exit_handler_from_import_time_sends_what_jobs_have_buffered(project, options):
    code = """
        import atexit

        buffer = []
        work = buffer.append
        atexit.register(lambda: [note(name) for name in buffer])
    """
    run(project, code, *options)
    assert sorted(project.notes()) == ["a", "b", "c"]


def test_fork_with_a_stuck_job_runs_its_exit_handlers(project):
    jobs = """
        import atexit

        atexit.register(note, "inherited")

        @job
        def stuck():
            atexit.register(note, "own")
            Path("started").touch()
            time.sleep(600)
    """
    project.create(jobs, SHUTDOWN_GRACE=0.1)
    project.python("stuck.enqueue()")
    project.write("notes")
    worker = project.start_worker("--preload", "--processes=1")
    project.until((project.path / "started").exists)
    worker.terminate()
    worker.wait(60)
    assert project.notes() == ["own", "inherited", "inherited"]  # The last is the command's.


@with_and_without_preload
@pytest.mark.parametrize("is_integrated", [False, True])
def test_sentry_and_opentelemetry_are_flushed(project, options, is_integrated):
    middleware = ["django_belay.contrib.opentelemetry.trace"] if is_integrated else []
    log = run(project, TELEMETRY, *options, MIDDLEWARE=middleware)
    output = "".join(project.notes())
    expected = {f"{kind}-{name}": 1 for kind in ("event", "span", "log", "metric") for name in "abc"}
    assert {text: output.count(text) for text in expected} == expected
    assert output.count("SpanKind.CONSUMER") == (3 if is_integrated else 0)
    assert "only be called once" not in log


LOGGING = """
    import atexit, logging.config, multiprocessing, queue, threading
    from logging.handlers import QueueHandler, QueueListener

    class Slow(logging.Handler):
        def emit(self, record):
            time.sleep(0.1)
            note(record.getMessage())

    audit, handler = logging.getLogger("audit"), QueueHandler(queue.Queue())

    def listen(records):
        global listener
        handler.queue = records
        listener = QueueListener(records, Slow())
        listener.start()

    def work(name):
        audit.error(name)
"""
LISTENERS = {
    "queue": "listen(queue.Queue())",
    "simple": "listen(queue.SimpleQueue())",
    "multiprocessing": "listen(multiprocessing.Queue())",
    "restarted": "listen(queue.Queue()); os.register_at_fork(after_in_child=lambda: listen(queue.Queue()))",
    "stopped_on_close": """
        listen(multiprocessing.Queue())
        handler.close = lambda: listener._thread and listener.stop()
    """,
    "dict_config": """
        handlers = {"slow": {"()": Slow}, "queue": {"class": QueueHandler, "handlers": ["slow"]}}
        loggers = {"audit": {"handlers": ["queue"]}}
        logging.config.dictConfig(dict(version=1, handlers=handlers, loggers=loggers))
        handler = logging.getHandlerByName("queue")
        listener = handler.listener
        listener.start()
    """,
}


@with_and_without_preload
@pytest.mark.parametrize("name", LISTENERS)
def test_queued_log_records_arrive_once(project, options, name):
    start = """
        atexit.register(lambda: listener.stop())
        audit.addHandler(handler)
        for _ in range(3):
            audit.error("import")
    """
    log = run(project, "".join(map(dedent, [LOGGING, LISTENERS[name], start])), *options)
    assert sorted(project.notes()) == ["a", "b", "c"] + ["import"] * (3 if options else 9)
    assert "QueueHandler" not in log


def test_queued_log_records_are_handled_before_the_exit_handlers(project):
    start = """
        send, buffer = note, []
        note = buffer.append
        atexit.register(lambda: [send(text) for text in buffer])
        listen(queue.Queue())
        atexit.register(listener.stop)
        audit.addHandler(handler)
    """
    run(project, dedent(LOGGING) + dedent(start), "--preload")
    assert sorted(project.notes()) == ["a", "b", "c"]


@pytest.mark.parametrize("has_other_thread", [False, True])
def test_log_queue_without_a_listener_is_reported(project, has_other_thread):
    start = f"""
        audit.addHandler(handler)
        threading.Thread(target=lambda: Slow().handle(handler.queue.get()), daemon=True).start()
        if {has_other_thread}:
            os.register_at_fork(after_in_child=lambda: threading.Thread(target=signal.pause, daemon=True).start())
    """
    assert run(project, dedent(LOGGING) + dedent(start)).count("nothing reads its queue") == 2
