"""A SQLite project that uses the journal in ``AppConfig.ready()``, which every journal owner also runs."""

import pytest

from tests.integration.workers import stop_owner
from tests.projects.default_journal_helpers import SQLITE
from tests.projects.project import Project

JOBS = """
    @job
    def tidy():
        note("tidied")
"""
APPS = """
    from django.apps import AppConfig

    class Shop(AppConfig):
        name = "shop"

        def ready(self):
            from django_belay import client, queues, schedules
            from django_belay.models import Job
            from django_belay.registry import registry

            assert registry.find("shop.tidy")
            Job.objects.count()
            schedules.put("tidy", "@yearly", "shop.tidy")
            queues.put("default", limit=2)
            from shop.jobs import tidy
            assert client.get_row(tidy.enqueue().id).kind == "shop.tidy"
"""


@pytest.fixture(params=["", "INSTALLED_APPS.reverse()"], ids=["after", "before"])
def sqlite(tmp_path, request):
    project = Project(tmp_path, database={})
    project.create(JOBS, f"{SQLITE}    {request.param}\n", migrate=False)
    project.write("shop/apps.py", APPS)
    yield project
    project.write("shop/apps.py")  # Ends any chain of owners.
    project.close()
    stop_owner(tmp_path / "db.sqlite3.belay")


def test_commands_and_owners_start(sqlite):
    log = sqlite.path / "db.sqlite3.belay/run/owner.log"
    sqlite.manage("migrate")
    sqlite.work()
    assert "tidied" in sqlite.notes()
    sqlite.manage("belay_journal", "verify")  # The owner exits for it only if it has no clients.
    assert "is releasing" in sqlite.manage("belay_journal", "serve", "--idle-exit", "1s").stderr
    assert log.read_text().count("serving the journal") == 1
