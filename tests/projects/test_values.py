"""The table of values in real workers. ``tests/integration/api/test_values.py`` runs it under ``drain()``."""

import pytest

from tests.integration.workers import eventually, stop_owner
from tests.values import table

pytestmark = [pytest.mark.merge, pytest.mark.first_case]

JOBS = "from tests.values.jobs import SCOPE, start"
POINTS = {
    "postgres": ["in the first run", "after a wait", "in a new worker"],
    "journal": [
        "in the first run",
        "after a wait",
        "after a restart",
        "after a compaction",
        "after the move",
    ],
}
IS_BUSY = "print(bool(client.list_jobs(states=['ready', 'running'])))"


@pytest.mark.parametrize("seed", table.list_seeds())
@pytest.mark.parametrize("storage", POINTS)
def test_values_in_workers(project, storage, seed):
    cells = table.list_cells(seed)
    observer = table.Observer(project.path, cells, POINTS[storage], storage)
    options = {"QUEUES": table.QUEUES, "ENCRYPTION_KEYS": [table.KEY], "SWEEP_INTERVAL": 0.5}

    def observe():
        eventually(
            lambda: not observer.list_missing(),
            timeout_s=240,
            what=lambda: f"{observer.list_missing()}\n{project.log()[-3000:]}",
        )
        project.until(lambda: project.python(IS_BUSY) == "False")
        observer.check()

    project.create(JOBS, **options)
    worker = project.start_worker()
    project.until(lambda: "Job kinds" in project.log())
    project.python(f"start({cells})")
    observe()
    for point in POINTS[storage][1:]:
        if point != "after a wait":
            worker.terminate()
            worker.wait(60)
            if project.storage == "journal":
                stop_owner(project.path / "journal")
            if point == "after a compaction":
                project.manage("belay_journal", "compact")
            if point == "after the move":
                project.manage("belay_journal", "export", "jobs.belay")
                project.storage = "postgres"
                project.create(JOBS, **options)
                project.manage("belay_migrate")
                project.manage("belay_journal", "import", "jobs.belay")
            worker = project.start_worker()
        project.python(f"client.signal(SCOPE, {observer.advance()!r})")
        observe()
