"""A shortage of disk space delays the jobs of a journal, but does not fail or repeat them."""

import time

import pytest

# Every process of the project sees as many MiB free as the file "free" says.
SETTINGS = """
import os, types
os.fstatvfs = lambda fd: types.SimpleNamespace(f_bavail=int(os.readlink(BASE_DIR / "free")), f_frsize=2**20)
"""
JOBS = """
    import asyncio
    from django_belay import Chunk

    def meet(name):
        note(name)
        wait_for("go")

    @job(max_attempts=1)
    def finish():
        meet("finish")

    @job(max_attempts=1, queue="chunks", chunk=Chunk(size=1, gather=0))
    def chunked(items: list[dict]):
        meet("chunked")

    @job(max_attempts=1)
    def emit(ctx):
        meet("emit")
        ctx.emit({})

    @job(max_attempts=1)
    def enqueue():
        meet("enqueue")
        follow.enqueue()

    @job(max_attempts=1)
    def follow():
        pass

    @job(max_attempts=1)
    async def awaited(ctx):
        await ctx.step("meet", meet, "awaited")

    @job(max_attempts=1, timeout=TIMEOUT_S)
    def timed(ctx):
        ctx.step("meet", meet, "timed")

    @job(max_attempts=1, timeout=TIMEOUT_S, isolation="process")
    def isolated(ctx):
        timed.enqueue()  # Only now, so that the start of this process does not use up its timeout.
        ctx.step("meet", meet, "isolated")
"""
TIMEOUT_S = 4


def set_free_mib(project, mib):
    (project.path / "next").symlink_to(str(mib))
    (project.path / "next").replace(project.path / "free")


@pytest.mark.parametrize("storage", ["journal"])
def test_jobs_wait_out_a_full_disk(project):
    set_free_mib(project, 1000)
    queues = {"default": 9, "chunks": 1}
    project.create(
        JOBS.replace("TIMEOUT_S", str(TIMEOUT_S)), SETTINGS, migrate=False,
        QUEUES=queues, LEASE_TTL=3, SWEEP_INTERVAL=0.1, ACK_RETRY=0, SHUTDOWN_GRACE=1,
    )  # fmt: skip
    project.python("for kind in finish, chunked, emit, enqueue, awaited, isolated: kind.enqueue()")
    worker = project.start_worker("--until-empty")
    project.until(lambda: len(project.notes()) == 7)
    set_free_mib(project, 1)
    time.sleep(0.1)  # The owner caches the free space for 10 ms.
    project.write("go")
    project.until(lambda: project.log().count("is waiting: Not enough disk space") == 5)
    time.sleep(TIMEOUT_S + 2)  # Outlast the timeouts, the leases and the retry period.
    set_free_mib(project, 1000)
    assert worker.wait(60) == 0
    assert [(job["state"], job["attempt"], job["errors"]) for job in project.jobs()] == [
        ("succeeded", 1, [])
    ] * 8
    assert len(project.notes()) == 7
