"""A migration can enqueue jobs on a new database, even if it runs before this package's migrations."""

import pytest

from tests.projects.project import both_storages

SETTINGS = """
    INSTALLED_APPS += ["accounts"]
    TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}
"""
JOBS = """
    try:
        from django.tasks import task
    except ImportError:
        from django_tasks import task

    @job
    def backfill(): ...

    @task
    def reindex(): ...
"""
MIGRATION = """
    from django.db import migrations
    from shop.jobs import backfill, reindex

    def enqueue(apps, schema_editor):
        backfill.enqueue()
        reindex.enqueue()

    class Migration(migrations.Migration):
        atomic = {atomic}
        operations = [{operation}]
"""


def create(project, *, atomic=True, operation="migrations.RunPython(enqueue)"):
    project.create(JOBS, SETTINGS, migrate=False)
    project.write("accounts/__init__.py")
    project.write("accounts/migrations/__init__.py")
    project.write("accounts/migrations/0001_initial.py", MIGRATION.format(atomic=atomic, operation=operation))


def migrate(project, *arguments):
    project.python(f"from django.core.management import call_command; call_command('migrate', *{arguments})")


@both_storages
@pytest.mark.parametrize("arguments", [(), ("accounts",)])
def test_migrate(project, arguments):
    create(project)
    migrate(project, *arguments)
    assert [job["state"] for job in project.jobs()] == ["ready"] * 2


def test_nested_operation_outside_a_transaction(project):
    operation = "migrations.SeparateDatabaseAndState([migrations.RunPython(enqueue)])"
    create(project, atomic=False, operation=operation)
    migrate(project)
    assert len(project.jobs()) == 2


@both_storages
def test_test_database(project):
    create(project)
    tests = "from django.test import TestCase\nclass Tests(TestCase):\n    def test_nothing(self): ..."
    project.write("shop/tests.py", tests)
    assert "Ran 1 test" in project.manage("test", "--noinput", "shop").stderr


def test_options_that_apply_nothing_create_no_tables(project):
    create(project)
    migrate(project, "--plan")
    assert project.manage("migrate", "--check", check=False).returncode == 1
    migrate(project, "--fake")
    assert project.sql("SELECT tablename FROM pg_tables WHERE tablename LIKE 'belay%'") == []
