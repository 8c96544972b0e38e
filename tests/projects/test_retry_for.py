"""``retry_for`` in a worker, for the ways to run a job that ``drain()`` doesn't have."""

from tests.integration.workers import eventually

JOBS = """
    import os
    from django_belay import step

    def call(name):
        note(name)
        raise ConnectionError

    @job
    def failed(kind: str): note(f"failed {kind}")

    OPTIONS = {"max_attempts": 1, "retry_for": 3, "backoff": [0], "on_failure": failed}

    @job(isolation="process", **OPTIONS)
    def isolated(): call("isolated")

    @job(isolation="process", **OPTIONS)
    def crashes():
        note("crashes")
        os._exit(1)

    @job(**OPTIONS)
    async def in_loop(): call("in_loop")

    @job(max_attempts=1, on_failure=failed)
    def in_place(): step(retry_for=3, backoff=[0])(call)("in_place")
"""


def test_exceptions_are_retried_for_the_period_but_a_crash_is_not(project):
    project.create(JOBS)
    names = ["isolated", "in_loop", "in_place", "crashes"]
    project.python(f"for kind in {', '.join(names)}: kind.enqueue()")
    project.start_worker()
    eventually(lambda: all(f"failed shop.{name}" in project.notes() for name in names), what=project.log)
    *retried, crashes = map(project.notes().count, names)
    assert (crashes, [2 <= calls <= 4 for calls in retried]) == (1, [True] * 3), retried
