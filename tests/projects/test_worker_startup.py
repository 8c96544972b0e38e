"""A worker starts in projects with common setups, and reports what it does."""

from textwrap import indent

import pytest

from tests.projects.project import both_storages

JOBS = """
    @job(max_attempts=1)
    def greet(ctx):
        ctx.log.info("greeting sent")
        note(ctx.step("query", query, "SELECT 1"))

    @job(max_attempts=1, isolation="process")
    def isolated(ctx):
        ctx.log.info("greeting sent")
        note(ctx.step("query", query, "SELECT 1"))

    @job(max_attempts=1)
    async def awaited(ctx):
        ctx.log.info("greeting sent")
        note(await ctx.step("query", query, "SELECT 1"))

    @job(max_attempts=1, timeout=0.5)
    def slow():
        wait_for("never")
"""
ENQUEUE = "greet.enqueue(); isolated.enqueue(); awaited.enqueue()"


@pytest.mark.parametrize(("debug", "verbosity", "lines"), [(False, 1, 0), (True, 1, 3), (False, 2, 3)])
@pytest.mark.full
def test_output_under_default_logging(project, debug, verbosity, lines):
    project.create(JOBS, f"DEBUG = {debug}")
    project.python(ENQUEUE)
    log = project.work(f"-v{verbosity}")
    assert "default (concurrency 10)" in log
    assert "shop.awaited, shop.greet, shop.isolated, shop.slow" in log
    assert (log.count("greeting sent"), log.count("(outcome: succeeded)")) == (lines, lines)


@pytest.mark.parametrize("storage", ["journal"])  # Its server is one more process that loads the settings.
@pytest.mark.full
def test_django_configurations(project):
    project.create(JOBS, migrate=False)
    body = indent((project.path / "settings.py").read_text(), "    ")
    project.write(
        "settings.py", f"from configurations import Configuration\nclass Live(Configuration):\n{body}"
    )
    project.write(
        "manage.py",
        """
        import os
        os.environ.update(DJANGO_SETTINGS_MODULE="settings", DJANGO_CONFIGURATION="Live")
        from configurations.management import execute_from_command_line
        execute_from_command_line()
        """,
    )
    project.python(ENQUEUE)
    project.work()
    assert project.notes() == ["1"] * 3


@both_storages
def test_gevent_monkey_patching(project):
    project.create(JOBS, SHUTDOWN_GRACE=600)
    for name in "manage.py", "settings.py":
        project.write(
            name, "from gevent import monkey; monkey.patch_all()\n" + (project.path / name).read_text()
        )
    worker = project.start_worker()
    project.until(lambda: "Connection budget" in project.log())  # The worker now owns the journal.
    project.python(f"{ENQUEUE}; slow.enqueue()")
    project.until(lambda: project.notes() == ["1"] * 3 and "Timeout" in project.log())
    worker.terminate()
    assert worker.wait(60) == 0
