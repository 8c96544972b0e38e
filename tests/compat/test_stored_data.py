"""The current version finishes the jobs that a released version stored."""

import json
import subprocess

import pytest

from tests.compat import scenario

RESUME = """
    import json
    from django.core.management import call_command
    call_command("migrate", verbosity=0)
    if export := os.environ.get("EXPORT"):
        call_command("belay_journal", "import", export)
    stored = {handle.job.kind: handle for handle in client.list_jobs()}
    stored["shop.awaiting"].signal("second", version())
    [failed] = client.list_jobs(states=["failed"])
    failed.retry()
    print(json.dumps({
        "interrupted": stored["shop.running"].state,
        "duplicate": encrypted.enqueue(Decimal(1), date.min).id == stored["shop.encrypted"].id,
        "new id is highest": part.enqueue().id == max(handle.id for handle in client.list_jobs()),
        "paused": [queue.name for queue in queues.list() if queue.is_paused],
    }))
"""
REPORT = """
    import json
    from django_belay.inspection.waiting import wait_for_index
    from django_belay.models import Job
    [interrupted] = client.list_jobs(kind="shop.running")
    interrupted.result(timeout=60)
    handles = sorted(client.list_jobs(), key=lambda handle: handle.id)
    results = {}
    for handle in handles:
        results.setdefault(handle.job.kind.removeprefix("shop."), []).append(handle.result(timeout=60))
    wait_for_index(60)
    print(json.dumps({
        "results": results,
        "interrupted": [interrupted.refresh().job.attempt, interrupted.job.spent_usd_micros],
        "events": [event.payload["by"] for event in interrupted.events()],
        "errors": [error["error"] for one in client.list_jobs(kind="shop.flaky") for error in one.job.errors],
        "models": Job.objects.filter(state="succeeded").count() >= len(handles),
    }))
"""


@pytest.mark.parametrize("release", scenario.RELEASES, ids=lambda path: path.name)
@pytest.mark.parametrize(
    ("name", "storage"),
    [
        ("postgres.sql", "postgres"),
        ("journal.tar.gz", "journal"),
        ("export.belay", "postgres"),
        ("export.belay", "journal"),
    ],
)
def test_unfinished_jobs_resume(project, release, name):
    scenario.create(project, "new", LEASE_TTL=4)  # a reopened journal waits this long before reclaiming
    if name == "postgres.sql":
        project.sql((release / name).read_text())
    elif name == "journal.tar.gz":
        subprocess.run(["tar", "-xzf", release / name], cwd=project.path, check=True)
    else:
        project.environment["EXPORT"] = str(release / name)

    assert json.loads(project.python(RESUME).splitlines()[-1]) == {
        "interrupted": "ready" if name == "export.belay" else "running",
        "duplicate": True,
        "new id is highest": True,
        "paused": ["reports"],
    }
    project.start_worker()
    project.until(lambda: "hourly" in project.notes())
    report = json.loads(project.python(REPORT))

    del report["results"]["hourly"][2:]  # the next hour may have begun
    # "old" marks work that was recorded before the upgrade and was not repeated.
    assert report.pop("results") == {
        "running": [["old", "new"]],
        "sleeping": [["old", "new"]],
        "awaiting": [["old", "new"]],
        "parent": [["old", "new"]],
        # Three in the workflow, two in the batch, two children and the new job.
        "part": ["old", "new", "new", "old", "new", "old", "new", "new"],
        "summary": [2],
        "flaky": ["new", "new"],
        "encrypted": ["(Decimal('9.90'), datetime.date(2025, 2, 1))"],
        "hourly": [["stock", "old"], ["stock", "new"]],
    }
    assert ["out of stock" in error for error in report.pop("errors")] == [True, True]
    assert report == {"interrupted": [2, 250_000], "events": ["old", "new"], "models": True}
