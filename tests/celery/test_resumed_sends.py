"""A run that resumes a task sends nothing twice, but Celery's own retry starts afresh."""

from tests.celery.bridge_helpers import call, create
from tests.projects.project import both_storages

TASKS = """
    from django_belay import step

    @app.task
    def mail(what):
        note(what)

    @job
    def index(what):
        note(what)

    @step(max_attempts=2, backoff=[0.1], wait_in_place=0)
    def charge(name):
        if not Path(name).exists():
            Path(name).touch()
            raise ConnectionError

    @app.task
    def resumed():
        note("run")
        mail.delay("resumed mail")
        index.enqueue("resumed index")
        charge("resumed")

    @app.task(bind=True)
    def retried(self):
        if self.request.retries == 1:
            raise self.retry(countdown=0)
        mail.delay("retried mail")
        index.enqueue("retried index")
        charge("retried")
        if self.request.retries == 0:
            raise self.retry(countdown=0, exc=ConnectionError())
        mail.delay("retried end")

    @app.task(bind=True)
    def retried_before_step(self):
        if not self.request.retries:
            self.retry(countdown=0, throw=False)
        charge("retried_before_step")
        if self.request.retries:
            note("second try")

    @app.task
    def scheduled():
        charge("scheduled")
        note("scheduled")

    @app.task(bind=True)
    def parent(self):
        add.delay(1, 2)
        add.apply_async((3, 4), add_to_parent=False)
        group(add.s(1, 1), add.s(2, 2)).delay()
        chain(add.s(1, 1), add.s(2)).delay()
        chord([add.s(1, 1), add.s(2, 2)], add.si(5, 5)).delay()
        note(" ".join(child.id for child in self.request.children))
        charge("parent")
"""


@both_storages
def test_sends(project):
    create(project, TASKS, celery={"ISOLATION": "thread"})
    call(
        project,
        """
        resumed.delay(), retried.delay(), retried_before_step.delay()
        client.enqueue_job(scheduled.name, {"args": [], "kwargs": {}, "options": {}}, queue="celery")
        """,
    )
    project.start_worker()
    project.until(lambda: {"retried end", "second try", "scheduled"} <= set(project.notes()))
    project.until(lambda: {one["state"] for one in project.jobs()} == {"succeeded"})
    assert sorted(project.notes()) == [
        "resumed index",
        "resumed mail",
        "retried end",
        *["retried index"] * 2,
        *["retried mail"] * 2,
        *["run"] * 2,
        "scheduled",
        "second try",
    ]


def test_resumed_task_has_the_same_children(project):
    create(project, TASKS, celery={"ISOLATION": "thread"})
    call(project, "parent.delay()")
    project.start_worker()
    project.until(lambda: len(project.notes()) == 2)
    first, second = (note.split() for note in project.notes())
    task, group, chain, _chord_unlock, header = first
    assert second == [task, group, chain, header]
