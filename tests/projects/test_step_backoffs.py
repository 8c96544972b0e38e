"""A backoff that a step spends in place, under a real worker."""

from tests.projects.project import both_storages

JOBS = """
    from django_belay import current_step, step

    def fail_once():
        if current_step().attempt == 1:
            note("failed")
            raise ConnectionError

    call = step(fail_once)

    @step
    async def acall():
        fail_once()

    @job(timeout=2)
    def in_thread():
        call()

    @job(timeout=2)
    async def in_task():
        await acall()

    @job(isolation="process")
    def isolated():
        call()

    @job
    def with_cleanup():
        try:
            call()
        finally:
            step(note)("cleaned up")

    @step(backoff=[0])
    def read():
        if current_step().attempt == 1:
            query("SELECT pg_terminate_backend(pg_backend_pid())")
        return query("SELECT 1")

    @job
    def disconnected():
        return read()
"""


def list_states(project):
    return [(row["state"], row["errors"]) for row in project.jobs()]


def test_jobs_survive_a_backoff_longer_than_their_timeout_and_a_broken_connection(project):
    project.create(JOBS, STEP_DEFAULTS={"max_attempts": 2, "backoff": [2.5], "wait_in_place": 5})
    project.start_worker()
    project.python("""
        for handle in [one.enqueue() for one in (in_thread, in_task, disconnected)]:
            handle.result(timeout=60)
    """)
    assert list_states(project) == [("succeeded", [])] * 3


@both_storages
def test_cancellation_and_shutdown_end_a_backoff(project):
    defaults = {"max_attempts": 2, "backoff": [600], "wait_in_place": 600}
    project.create(JOBS, STEP_DEFAULTS=defaults, SHUTDOWN_GRACE=600, SWEEP_INTERVAL=0.2)
    ids = project.python("print([one.enqueue().id for one in (in_thread, in_task, with_cleanup) * 2][:3])")
    worker = project.start_worker()
    project.until(lambda: project.notes() == ["failed"] * 6)

    project.python(f"for pk in {ids}: client.cancel(pk)")
    project.until(lambda: "cleaned up" in project.notes())
    project.until(lambda: [state for state, _ in list_states(project)[:3]] == ["cancelled"] * 3)
    assert list_states(project)[3:6] == [("running", [])] * 3

    worker.terminate()
    worker.wait(60)
    assert list_states(project)[3:6] == [("ready", [])] * 3


def test_isolated_job_gives_up_its_slot(project):
    defaults = {"max_attempts": 2, "backoff": [600], "wait_in_place": 600}
    project.create(JOBS, STEP_DEFAULTS=defaults, QUEUES={"default": 2})
    project.python("isolated.enqueue_many([{}] * 3)")
    project.start_worker()
    project.python("disconnected.enqueue().result(timeout=60)")
    assert sorted(list_states(project)[:3]) == [("ready", []), ("ready", []), ("running", [])]
