"""A worker is killed during a payment, inside a transaction, and a deployment then moves the call."""

import pytest

JOBS = """
    import asyncio
    from django_belay import current_step, step

    def send():
        note(current_step().idempotency_key)
        if not Path("deployed").exists():
            Path("deployed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    @step(atomic=True)
    def charge():
        query("CREATE TABLE payment (id integer)")
        send()

    @step
    async def acharge():
        send()

    @step
    def screen():
        pass

    @job
    def buy():
        if Path("deployed").exists():
            screen()
        charge()

    @job
    async def abuy():
        if Path("deployed").exists():
            await step(name="screen")(asyncio.sleep)(0)
        await acharge()
"""
SQLITE = 'DATABASES["default"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}'


@pytest.mark.parametrize(
    ("storage", "settings", "job"),
    [("postgres", "", "buy"), ("postgres", "", "abuy"), ("journal", SQLITE, "buy")],
    ids=["postgres", "async", "sqlite"],
)
def test_key_survives_a_kill(project, settings, job):
    project.create(JOBS, settings, LEASE_TTL=3, SWEEP_INTERVAL=0.5, BACKOFF=[0.1])
    project.python(f"{job}.enqueue()")
    project.start_worker()
    project.until(lambda: project.jobs()[0]["state"] == "succeeded")
    first, second = project.notes()
    assert first == second
