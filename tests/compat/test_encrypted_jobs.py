"""Encrypted jobs that 2.0 left with plain records finish right, also in real workers and after an export."""

import pytest

from tests.compat.previous import run

pytestmark = pytest.mark.release

SETTINGS = """
    def get_key():
        with open("key_calls", "a") as file:
            file.write("x")
        return b"k" * 32

    BELAY["QUEUES"] = {"default": 5, "chunks": 1}
    BELAY["ENCRYPTION_KEYS"] = [get_key]
"""
JOBS = """
    import logging
    from concurrent.futures import ThreadPoolExecutor
    from contextvars import copy_context
    from django_belay import Chunk, approvals, step
    from django_belay.testing import drain

    @step
    def refund(iban: str, result: str) -> None:
        note(f"refund {result}")

    @step(undo=refund)
    def charge(iban: str, log: list[str]) -> str:
        note(f"charge {iban}")
        log.append(iban)
        return iban.lower()

    @step(atomic=True)
    def book(iban: str) -> str:
        return iban

    @step
    def verify(iban: str) -> None:
        note(f"verify {iban}")

    @job
    def check(iban: str) -> str:
        note(f"check {iban}")
        return iban

    @job(encrypted=True, unique="desk")
    def desk(ctx):
        for _ in range(2):
            message = ctx.receive()
            note(f"received {message.payload}")
            ctx.reply(message, message.payload)

    @job(encrypted=True)
    def order(ctx, iban: str):
        log = []
        with ThreadPoolExecutor(1) as pool:
            pool.submit(copy_context().run, verify, iban).result()
        charge(iban, log), ctx.emit(iban), ctx.publish(iban), ctx.call(check, iban)
        receipt = desk.send(iban)
        approvals.request(f"Pay {iban}?")
        if ctx.wait_signal("go") == "fail":
            ctx.fail("Sold out.")
        return [book(iban), ctx.call(check, iban + "2"), receipt.reply(timeout=5), *log]

    def work(ctx, iban):
        for _ in range(5):
            book(iban), ctx.emit(iban), logging.warning("Booked.")
        with ThreadPoolExecutor(2) as pool:
            return pool.submit(ctx.step, "upper", str.upper, iban).result()

    @job(encrypted=True)
    def in_thread(ctx, iban: str):
        return work(ctx, iban)

    @job(encrypted=True, isolation="process")
    def in_process(ctx, iban: str):
        return work(ctx, iban)

    @job(encrypted=True)
    async def in_loop(ctx, iban: str):
        await ctx.emit(iban)
        return await ctx.step("upper", str.upper, iban)

    @job(encrypted=True, chunk=Chunk(size=1), queue="chunks")
    def in_chunk(items):
        return [item["iban"].upper() for item in items]
"""


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_jobs_in_flight_finish_and_can_be_moved(project, get_source):
    project.create(JOBS, SETTINGS)
    start = (
        "a, b = order.enqueue('DE1'), order.enqueue('DE2'); drain(); a.signal('go'); b.signal('go', 'fail')"
    )
    run(project, get_source("2b0e71c3"), start)
    before = project.notes()
    project.python("[approvals.approve(one.job_id, by='ann') for one in approvals.pending()]")
    project.python("drain(with_scheduled=True)")
    assert sorted(project.notes()[len(before) :]) == ["check DE12", "refund de2"]

    project.manage("belay_journal", "export", "jobs.belay")
    project.storage = "postgres" if project.storage == "journal" else "journal"
    project.create(JOBS, SETTINGS)
    if project.storage == "postgres":
        project.manage("belay_migrate")
    project.manage("belay_journal", "import", "jobs.belay")
    read = "first = get_job(client.list_jobs(kind='shop.order')[-1].id); print(*first.result(), first.published(), *[one.payload for one in first.events()])"
    assert project.python(read).split() == ["DE1", "DE12", "DE1", "DE1", "DE1", "DE1"]


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_each_process_of_a_run_reads_the_key_once(project):
    project.create(JOBS, SETTINGS)
    names = "in_thread, in_process, in_loop"
    project.python(f"[one.enqueue('de1') for one in ({names})]; in_chunk.enqueue(iban='de1')")
    project.write("key_calls")
    project.work()
    # The worker process encrypts the log of an isolated job.
    assert (project.path / "key_calls").read_text() == "x" * 5
    assert [one["result"] for one in project.jobs()] == ["DE1"] * 4
    assert project.python("print(any(b'DE1' in one.job.result for one in client.list_jobs()))") == "False"
