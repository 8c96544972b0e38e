"""A job that calls ``sys.exit()``, as management commands do."""

from tests.projects.project import both_storages

JOBS = """
    from asgiref.sync import sync_to_async
    from django.core.management import BaseCommand, call_command
    from django_belay import Chunk, step

    class Command(BaseCommand):
        def handle(self, **options):
            sys.exit(self.status)

    def run(status):
        command = Command()
        command.status = status
        call_command(command)

    @step
    def run_step(status):
        run(status)

    options = {"max_attempts": 2, "backoff": [0]}

    @job(**options)
    def plain(status):
        run(status)

    @job(**options)
    def in_step(status):
        run_step(status)

    @job(**options)
    async def awaited(status):
        await sync_to_async(run)(status)

    @job(**options, isolation="process")
    def isolated(status):
        run(status)

    @job(**options, queue="chunks", chunk=Chunk(size=2))
    def chunked(items: list[dict]):
        run(0)
"""


@both_storages
def test_only_status_zero_fails_a_job_at_once(project):
    project.create(JOBS, QUEUES={"default": 2, "chunks": 1})
    project.python("""
        for kind in plain, in_step, awaited, isolated:
            kind.enqueue_many([{"status": 0}, {"status": 3}])
        chunked.enqueue_many([{}])
    """)
    log = project.work()
    found = [(job["state"], job["attempt"], "catch SystemExit" in job["errors"][0]) for job in project.jobs()]
    assert found == [("failed", 1, True), ("failed", 2, False)] * 4 + [("failed", 1, True)]
    assert "SystemExit: The job called sys.exit() with status 0" in log


def test_job_with_work_to_undo_is_frozen(project):
    jobs = """
        from django_belay import step

        @step
        def refund():
            note("refunded")

        @step(undo=refund)
        def charge():
            note("charged")

        @job
        def order():
            charge()
            sys.exit(0)
    """
    project.create(jobs)
    project.python("order.enqueue()")
    project.work()
    assert [(job["state"], len(job["errors"])) for job in project.jobs()] == [("paused", 1)]
    assert project.notes() == ["charged"]


def test_job_that_exits_because_of_a_signal_is_retried(project):
    jobs = """
        from contextlib import contextmanager

        class Stop(Exception):
            pass

        def stop(number, frame):
            raise Stop

        @contextmanager
        def handling(handler):
            previous = signal.signal(signal.SIGTERM, handler)
            try:
                yield
            finally:
                signal.signal(signal.SIGTERM, previous)

        @job(isolation="process", max_attempts=2, backoff=[0])
        def stopped(way):
            if Path(way).exists():
                return
            Path(way).touch()
            if way == "handler":
                with handling(lambda *_: sys.exit(0)):
                    signal.raise_signal(signal.SIGTERM)
            elif way == "exception":
                try:
                    with handling(stop):
                        signal.raise_signal(signal.SIGTERM)
                except Stop:
                    sys.exit(0)
            else:
                received = []
                signal.signal(signal.SIGTERM, lambda *_: received.append(True))
                signal.raise_signal(signal.SIGTERM)
                if received:
                    sys.exit(0)
    """
    project.create(jobs)
    project.python('stopped.enqueue_many([{"way": way} for way in ("handler", "exception", "flag")])')
    project.work()
    assert [(job["state"], job["attempt"]) for job in project.jobs()] == [("succeeded", 2)] * 3
