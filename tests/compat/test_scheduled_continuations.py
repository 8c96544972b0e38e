"""The continuations of a scheduled job finish right, whichever release has created or started them."""

import json

import pytest

from tests.compat.previous import run
from tests.prerequisites import ROOT

pytestmark = pytest.mark.release

JOBS = """
    import json
    from django_belay import schedules, step
    from django_belay.testing import Crons, drain, simulated_time

    @step
    def record(page: int, part: str, period: str | None) -> None:
        note(json.dumps([page, part, period]))

    @job(max_attempts=1)
    def reads(ctx, page: int = 1):
        record(page, "header", ctx.job.cron_name)
        ctx.sleep("rest", 3600)
        record(page, "rows", ctx.job.cron_name)
        if page < 3:
            ctx.continue_as_new(page=page + 1)

    def fire():
        with simulated_time() as clock:
            schedules.put("orders", "@every 1s", reads)
            crons = Crons()
            clock.advance(1)
            assert crons.fire()
        schedules.delete("orders")

    def work(runs):
        for _ in range(runs):
            drain(limit=1, with_scheduled=True, raise_failures=True)
"""


@pytest.mark.parametrize("storage", ["postgres", "journal"])
@pytest.mark.parametrize(
    ("runs", "periods"),
    [
        # The first runs, by release. Each of the three links has two runs.
        pytest.param({"1.4": 1}, ["orders"] * 3, id="first link started by 1.4"),
        pytest.param({"1.4": 3}, ["orders", None, None], id="created and started by 1.4"),
        pytest.param({"1.5": 2, "1.4": 1}, ["orders", None, "orders"], id="created by 1.5, started by 1.4"),
    ],
)
def test_link_sees_one_schedule_in_all_its_runs(project, get_source, runs, periods):
    project.create(JOBS)
    for number, (version, count) in enumerate(runs.items()):
        assert (
            run(project, get_source(version), f"work({count})" if number else f"fire(); work({count})") == ""
        )
    assert run(project, ROOT, f"work({6 - sum(runs.values())})") == ""
    assert [one["state"] for one in project.jobs()] == ["succeeded"] * 3
    expected = [[page, part, periods[page - 1]] for page in (1, 2, 3) for part in ("header", "rows")]
    assert list(map(json.loads, project.notes())) == expected
