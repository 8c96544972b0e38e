"""Helpers that ``test_outbox.py`` shares with other test modules."""

from contextlib import ExitStack

import pytest

from tests import mariadb
from tests.projects.project import Project, temporary_project

JOBS = """
    import threading
    from contextlib import suppress
    from datetime import timedelta
    from django.core.signals import request_started
    from django_belay import Cost, Debounce, Unique, Workflow, approvals, step, workflows
    from django_belay.exceptions import *
    from django_belay.inspection.waiting import wait_for_index
    from django_belay.problems import find_problems

    def raises(error, function, *args):
        try:
            function(*args)
        except error:
            return
        raise AssertionError(f"{function} did not raise {error}")

    def die_after_commit():
        commit = connection.commit
        connection.commit = lambda: (commit(), os._exit(0))

    def problems():
        return [problem.key for problem in find_problems()]

    @job
    def say(text: str):
        note(text)

    @job(unique=True)
    def listen(ctx, count: int):
        note([ctx.wait_signal("go"), *(ctx.receive().payload for _ in range(count))])

    @job(debounce=Debounce(0.01, key="key"))
    def refresh(text: str):
        note(text)

    @job
    def report(ctx):
        ctx.step("count", lambda: {"rows": 3})
        ctx.emit("started")
        ctx.publish({"done": 50})
        note(approvals.request("Send it?").approved)

    @step(atomic=True, cost=Cost(tokens=7))
    def book() -> int:
        query("INSERT INTO bookings VALUES (1)")
        say.enqueue("booked")
        die_after_commit()
        return 42

    @step
    def book_again() -> None:
        query("INSERT INTO bookings VALUES (2)")
        die_after_commit()

    @job(backoff=[0])
    def checkout(ctx):
        value = book()
        with transaction.atomic():
            book_again()
        return value
"""


@pytest.fixture
def vendor():
    return "sqlite"


@pytest.fixture
def site(request, tmp_path, vendor):
    with ExitStack() as stack:
        if vendor == "postgresql":
            server = request.getfixturevalue("postgres_server")
            project = stack.enter_context(temporary_project(tmp_path, server, "journal"))
        else:
            database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")}
            if "immediate_transactions" in request.fixturenames:
                database["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
            if vendor == "mysql":
                database = request.getfixturevalue("mariadb_server").create_database()
            project = Project(tmp_path, database, "journal")
            stack.callback(project.close)
        project.create(
            JOBS, mariadb.INSTALL_DRIVER if vendor == "mysql" else "", LEASE_TTL=3, SWEEP_INTERVAL=0.2
        )
        yield project
