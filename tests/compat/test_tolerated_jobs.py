"""An operator can finish the jobs that 1.5 started without ``DEFAULTS``, and that only its tolerance would have finished."""

import pytest

from tests.compat.previous import run

pytestmark = pytest.mark.release

MODELS = """
    from django.db import models

    class Receipt(models.Model):
        pass
"""
JOBS = """
    from django_belay import step
    from django_belay.testing import drain
    from shop.models import Receipt

    @step
    def do(label: str) -> str:
        note(label)
        return label

    @job(unique="finally", max_attempts=20, backoff=[0])
    def releases_lock(ctx):
        do("finally lock")
        ctx.wait_signal("go", scope="all")
        try:
            if not Path("failed").exists():
                Path("failed").touch()
                raise ConnectionError
            return do("finally ship")
        finally:
            ctx.step("unlock", note, "finally unlock")

    @job(unique="guard", max_attempts=2, backoff=[0])
    def returns_early(ctx):
        if Path("closed").exists():
            return "closed"
        do("guard pay")
        ctx.wait_signal("go", scope="all")
        return do("guard ship")

    @job(unique="row", max_attempts=2, backoff=[0])
    def creates_row(ctx):
        Receipt.objects.create()
        do("row pay")
        ctx.wait_signal("go", scope="all")
        return do("row ship")

    @job(unique="name", max_attempts=2, backoff=[0])
    def repeats_name(ctx):
        for seller in ("ann", "bo"):
            ctx.step("pay", note, f"name pay {seller}")
        ctx.wait_signal("go", scope="all")
        return do("name ship")

    JOBS = (releases_lock, returns_early, creates_row, repeats_name)
"""
DIVERGED = ("guard", "row", "name")


def get_outcomes(project):
    return {one["kind"].removeprefix("shop."): (one["state"], one["result"]) for one in project.jobs()}


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_operator_finishes_jobs_without_repeating_their_work(project, get_source):
    project.write("shop/models.py", MODELS)
    project.create(JOBS)
    log = run(project, get_source("1.5"), "[one.enqueue() for one in JOBS]; drain()")
    assert "(shop.repeats_name) diverged" in log
    assert set(get_outcomes(project).values()) == {("awaiting", None)}
    started = project.notes()
    assert sorted(started) == ["finally lock", "guard pay", "name pay ann", "row pay"]

    project.write("closed")
    ids = project.python(f"print(*(client.find(key).id for key in {('finally', *DIVERGED)}))").split()
    project.python('client.signal("all", "go")')
    project.work()
    assert get_outcomes(project) == {
        "releases_lock": ("failed", None),
        "returns_early": ("paused", None),
        "creates_row": ("paused", None),
        "repeats_name": ("paused", None),
    }
    assert project.notes() == [*started, "finally unlock"]

    project.manage("belay_jobs", "retry", ids[0])
    for job_id in ids[1:]:
        project.manage("belay_jobs", "accept_divergence", job_id, "--no-input")
    project.work()
    assert get_outcomes(project) == {
        "releases_lock": ("succeeded", "finally ship"),
        "returns_early": ("succeeded", "closed"),
        "creates_row": ("succeeded", "row ship"),
        "repeats_name": ("succeeded", "name ship"),
    }
    unlocks = ["finally unlock"] * 2  # A step in finally runs again after a retry by ID.
    assert sorted(project.notes()) == sorted([*started, *unlocks, "finally ship", "row ship", "name ship"])
