"""The undos that 2.0 stored have no schema, and run in their job's."""

import pytest

from tests.compat.previous import run
from tests.projects import tenant_site

pytestmark = [pytest.mark.release, pytest.mark.parametrize("storage", ["postgres", "journal"])]

RELEASE = "2b0e71c3"
JOBS = """
    from django_belay import step
    from django_belay.testing import drain
    from django_tenants.utils import schema_context

    @step
    def revoke(name: str):
        note(f"{name} {query('SELECT current_schema()')}")

    @step(undo=revoke)
    def grant(name: str):
        if name == "retried" and not Path("upgraded").exists():
            raise ConnectionError

    @job(backoff=[3600])
    def trial(ctx):
        grant("own"), grant("withdrawn"), grant("settled"), ctx.on_abort(revoke, "on_abort")
        with schema_context("south"):
            grant("retried")
        ctx.withdraw_undo(grant, "withdrawn"), revoke("settled")
        ctx.fail("Declined.")

    def start():
        with schema_context("north"):
            Path("id").write_text(str(trial.enqueue().id))
        drain()
"""


def test_undos_without_a_schema_still_run(project, get_source):
    tenant_site.create(project, JOBS)
    run(project, get_source(RELEASE), "start()")
    project.write("upgraded")
    project.python("drain(with_scheduled=True)")
    # The attempt after the upgrade declares its undo again, and is not taken for one with other arguments.
    assert project.notes() == ["settled north", "retried south", "on_abort north", "own north"]
    assert [job["state"] for job in project.jobs()] == ["failed", "succeeded"]
    same = (
        "from django_belay.db import storage_for_client; from django_belay.records import compensations as c"
    )
    steps = "storage_for_client().storage.get_steps(int(Path('id').read_text()))"
    assert (
        project.python(f"{same}; print(any(map(c.has_other_arguments, c.list_standing({steps}))))") == "False"
    )
