"""A real worker reports a job that killed its process."""

from tests.projects.project import both_storages

JOBS = """
    from django.dispatch import receiver
    from django_belay import Workflow
    from django_belay.signals import job_finished

    @receiver(job_finished)
    def record(sender, job, state, **kwargs):
        note(f"{sender} {state} {client.get_row(job.id).state} {job.meta.get('tenant')}")

    @job(max_attempts=1, on_failure="shop.alarm", meta={"tenant": "a"})
    def crash():
        os._exit(1)

    @job
    def alarm(): ...

    @job
    def dependent(): ...
"""


@both_storages
def test_supervisor_reports_a_reclaimed_job_and_its_dependent(project):
    project.create(JOBS, LEASE_TTL=3, SWEEP_INTERVAL=0.5)
    project.python(
        "flow = Workflow('w'); flow.add('b', dependent, deps=[flow.add('a', crash)]); flow.enqueue()"
    )
    project.start_worker()
    project.until(lambda: len(project.notes()) >= 3)
    assert sorted(project.notes()) == [
        "shop.alarm succeeded succeeded a",
        "shop.crash failed failed a",
        "shop.dependent cancelled cancelled None",
    ]
