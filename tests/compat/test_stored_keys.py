"""The jobs that 1.5 stored finish under today's rules for keys, and their keys outlive them in any storage."""

import pytest

from tests.compat.previous import run
from tests.prerequisites import ROOT

pytestmark = pytest.mark.release

JOBS = """
    import time
    from django_belay import Batch, Unique, step
    from django_belay.testing import drain
    from django_belay.workflows import call_kind

    @step
    def do(label: str) -> None:
        note(label)

    @job(unique=Unique(lambda event: event, scope="always"))
    def credit(event: str):
        note(f"credit {event}")

    @job(unique=TEMPLATE, serial=TEMPLATE, partition_key=TEMPLATE)
    def template(ctx, order_id: int, page: int = 1):
        ctx.wait_signal("go", scope="all")
        do(f"template {page}")
        if page == 1:
            ctx.continue_as_new(order_id=order_id, page=2)

    @job(unique="order-7")
    def receipt(ctx):
        ctx.wait_signal("go", scope="all")
        do("receipt")

    @job(unique="order-7")
    def ship():
        note("ship")

    @job(max_attempts=1, priority=3, meta={"team": "red"}, partition_key="north", unique=True)
    def part(label: str):
        note(label)

    @job
    def parent(ctx):
        part.using(meta={"size": 1}).enqueue("enqueued")
        ship.enqueue()
        batch = Batch()
        batch.add(call_kind("shop.part", {"label": "member"}))
        batch.enqueue()
        ctx.spawn("child", call_kind("shop.part", {"label": "child"}))
        ctx.wait_signal("go", scope="all")
        do("parent")

    @job(serial="line")
    def first(ctx):
        ctx.wait_signal("go", scope="all")

    @job(serial="line", expires=0.2)
    def stale():
        note("stale")

    @job(serial="line", expires="1h")
    def patient():
        note("patient")

    def start():
        for function in (receipt, parent, first, stale, patient):
            function.enqueue()
        template.enqueue(7)
        credit.enqueue("old")
        drain()
        credit.enqueue("waiting")
        time.sleep(0.2)
"""


def create(project, template, **belay):
    project.create(JOBS.replace("TEMPLATE", template), **belay)


@pytest.mark.parametrize("storage", ["journal", "postgres"])
def test_jobs_finish_and_their_keys_are_kept(project, get_source):
    create(project, "None")
    project.write_jobs(JOBS.replace("TEMPLATE", '"order-{order_id}-pages"'))
    run(project, get_source("1.5"), "start()")
    assert sorted(project.notes()) == ["child", "credit old", "enqueued", "member"]

    create(project, 'lambda order_id: f"order-{order_id}-pages"')
    run(project, ROOT, "client.signal('all', 'go'); drain()")
    assert sorted(project.notes()) == [
        "child", "credit old", "credit waiting", "enqueued", "member", "parent", "patient", "receipt", "template 1",
        "template 2",
    ]  # fmt: skip
    unsuccessful = {job["kind"]: job["state"] for job in project.jobs() if job["state"] != "succeeded"}
    assert unsuccessful == {"shop.stale": "cancelled"}

    retention = {"RETENTION": dict.fromkeys(("succeeded", "cancelled"), 1)}
    create(project, "None", **retention)
    run(project, ROOT, "time.sleep(1)")
    project.manage("belay_sweeper")
    assert "shop.credit" not in [job["kind"] for job in project.jobs()]
    redeliver = "assert all(credit.enqueue(event).duplicate for event in ('old', 'waiting'))"
    run(project, ROOT, redeliver)

    project.manage("belay_journal", "export", "jobs.belay")
    project.storage = "postgres" if project.storage == "journal" else "journal"
    create(project, "None", **retention)
    if project.storage == "postgres":
        project.manage("belay_migrate")
    project.manage("belay_journal", "import", "jobs.belay")
    run(project, ROOT, f"{redeliver}; assert credit.enqueue('new').id > credit.enqueue('waiting').id")


REFUSED = """
    from django_belay import Batch, schedules
    from django_belay.testing import drain
    from django_belay.workflows import call_kind

    @job
    def digest(team: int):
        note(f"digest {team}")

    @job(serial="line")
    def post():
        note("post")

    @job(max_attempts=1)
    def parent(ctx):
        digest.using(unique="digest-{team}").enqueue(1)
        ctx.spawn("child", digest.using(serial="{team}"), {"team": 2})
        batch = Batch()
        batch.add(call_kind("shop.post"))
        batch.enqueue()
        ctx.wait_signal("go", scope="all")
        note("parent")

    def start():
        parent.enqueue()
        drain()
        schedules.put("digest", "@every 3650d", digest, {"team": 3}, unique="digest-{team}")

    def finish():
        assert schedules.get("digest").next_run
        schedules.pause("digest"), schedules.resume("digest"), schedules.run_now("digest")
        client.signal("all", "go")
        drain()
"""


@pytest.mark.parametrize("storage", ["journal", "postgres"])
def test_calls_and_schedules_that_were_accepted_are_not_refused(project, get_source):
    project.create(REFUSED)
    run(project, get_source("1.5"), "start()")
    run(project, ROOT, "finish()")
    assert sorted(project.notes()) == ["digest 1", "digest 2", "digest 3", "parent", "post"]
