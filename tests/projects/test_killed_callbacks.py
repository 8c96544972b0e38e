"""A worker that dies between a step's commit and its ``on_commit()`` callback freezes the job."""

from tests.projects.project import both_storages

JOBS = """
from django_belay import step

def sign_up():
    transaction.on_commit(lambda: os._exit(1))

@job(isolation="process", backoff=[0.1])
def atomic_step():
    step(atomic=True)(sign_up)()

@job(isolation="process", backoff=[0.1])
def step_in_a_block():
    with transaction.atomic():
        step(sign_up)()

@job(wait_in_place=0)
def unharmed(ctx):
    ctx.step("mail", transaction.on_commit, lambda: note("mail"), atomic=True)
    ctx.sleep("pause", 1)
"""


@both_storages
def test_job_freezes(project):
    project.create(JOBS)
    project.python("atomic_step.enqueue(), step_in_a_block.enqueue(), unharmed.enqueue()")
    project.start_worker()
    project.until(lambda: {one["state"] for one in project.jobs()} <= {"paused", "succeeded", "failed"})
    jobs = project.jobs()
    assert ([one["state"] for one in jobs], project.notes()) == (["paused", "paused", "succeeded"], ["mail"])
    assert all("callback may not have run" in one["errors"][-1] for one in jobs[:2])
