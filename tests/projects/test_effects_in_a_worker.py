"""A worker neither repeats a job's Celery task on the bridge, nor loses a step's commit callback."""

JOBS = """
    import os

    from celery import Celery
    from django_belay import step

    app = Celery()

    @app.task(name="survey")
    def survey():
        note("survey")

    def mail():
        if not os.path.exists("mail server is back"):
            open("mail server is back", "w").close()
            raise ConnectionError
        note("mail")

    @step(atomic=True, backoff=[0.1])
    def register():
        transaction.on_commit(mail)

    @job
    def sign_up(ctx):
        register()
        survey.delay()
        ctx.sleep("first", 0.1)
        ctx.sleep("second", 0.1)
        note("done")
"""


def test_each_happens_once(project):
    project.create(
        JOBS, CELERY={"APP": "shop.jobs.app", "ISOLATION": "thread"}, QUEUES={"default": 1, "celery": 1}
    )
    project.python("sign_up.enqueue()")
    for _ in range(3):  # A worker may stop while the job sleeps.
        project.work()
    assert sorted(project.notes()) == ["done", "mail", "survey"]
