"""Common PostgreSQL setups: execute wrappers, custom backends, restricted roles and replicas."""

import re
import subprocess
import sys

import pytest

from tests.prerequisites import ROOT

pytestmark = pytest.mark.postgres

JOBS = """
    @job(max_attempts=1)
    def add(ctx):
        ctx.emit("started")
        return ctx.step("one", int, 1) + ctx.step("two", int, 2, atomic=True)
"""


def test_client_calls_under_pghistory_and_pgtrigger(project):
    # With another default level, SET TRANSACTION fails if a wrapper puts a query before it.
    project.sql(f"ALTER DATABASE {project.database['NAME']} SET default_transaction_isolation = serializable")
    project.write(
        "shop/models.py",
        """
        import pgtrigger
        from django.db import models

        class Order(models.Model):
            class Meta:
                triggers = [pgtrigger.Protect(name="keep", operation=pgtrigger.Delete)]
    """,
    )
    project.create(
        JOBS,
        'INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "pghistory", "pgtrigger"]',
    )
    output = project.python("""
        import pghistory, pgtrigger
        from django.db.backends.signals import connection_created
        from django_belay.testing import drain
        from django_belay.workflows import Workflow

        for wrapper in (pghistory.context(user=1), pgtrigger.ignore("shop.Order:keep")):
            with wrapper:
                handle = add.enqueue()
                handle.signal("go", "100%s")
                handle.cancel()
                handle.retry()
                with transaction.atomic():
                    add.enqueue_many([{}, {}])
                flow = Workflow("pair")
                flow.add("second", add, deps=[flow.add("first", add)])
                flow.enqueue()
                assert client.stats()[0].ready == 4
                drain()
                print(handle.result(), handle.signals()[0].payload)

        def prepend(execute, sql, *args):
            cursor = execute("SELECT 1; " + sql, *args)
            cursor.nextset()
            return cursor

        connection_created.connect(lambda **kwargs: connection.execute_wrappers.append(prepend), weak=False)
        connection.close()
        print(handle.refresh().state)
    """)
    assert output.splitlines() == ["3 100%s", "3 100%s", "succeeded"]
    assert project.sql("SELECT state, count(*) FROM belay_jobs GROUP BY 1") == [("succeeded", 10)]


def test_django_tenants_backend_with_a_renamed_public_schema(project):
    project.sql("CREATE SCHEMA shared")
    settings = """
        INSTALLED_APPS += ["django.contrib.contenttypes"]
        DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
        PUBLIC_SCHEMA_NAME = "shared"
    """
    project.create(JOBS, settings, migrate=False)
    project.manage("belay_migrate")
    project.python("add.enqueue(); connection.close(); add.enqueue()")
    project.work()
    assert project.sql("SELECT state FROM shared.belay_jobs") == [("succeeded",)] * 2


def test_test_database_without_migrations(project):
    project.create(JOBS, 'DATABASES["default"]["TEST"] = {"MIGRATE": False}', migrate=False)
    tests = """
        from django.test import TestCase
        from shop.jobs import add

        class Tests(TestCase):
            def test_enqueue(self):
                self.assertEqual(add.enqueue().state, "ready")
    """
    project.write("shop/tests.py", tests)
    assert "Ran 1 test" in project.manage("test", "--noinput", "shop").stderr
    project.create(JOBS, migrate=False)
    command = [sys.executable, "-m", "pytest", "--ds=settings", "--no-migrations", "shop/tests.py"]
    done = subprocess.run(command, cwd=project.path, env=project.environment, capture_output=True, text=True)
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def test_documented_grants_suffice_with_all_tables_published(project):
    role = project.database["NAME"]
    page = (ROOT / "docs/how-to/postgresql.md").read_text()
    grants = re.search(r"```sql\n(GRANT.*?)```", page, re.S)[1].replace("shop_app", role)
    project.create(JOBS)
    project.sql("CREATE PUBLICATION everything FOR ALL TABLES")
    assert project.sql("""
        SELECT relname FROM pg_class c WHERE relkind = 'r' AND relname LIKE 'belay%'
        AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)
    """) == [("belay_meta",)]
    project.sql(f"""
        CREATE ROLE {role} LOGIN PASSWORD 'test';
        REVOKE TEMPORARY ON DATABASE {role} FROM PUBLIC;
        REVOKE ALL ON SCHEMA public FROM PUBLIC;
        {grants}
    """)
    try:
        login = f'DATABASES["default"].update(USER="{role}", PASSWORD="test")'
        project.create(JOBS, login, migrate=False, RETENTION={"succeeded": 3600})
        project.python("add.enqueue().signal('go')")
        assert "denied" not in project.work()
        assert project.sql("UPDATE belay_jobs SET finished_at = '2020-01-01' RETURNING state") == [
            ("succeeded",)
        ]
        project.manage("belay_stats")
        project.manage("belay_sweeper")
        assert project.sql("SELECT id FROM belay_jobs") == []
    finally:
        project.sql(f"DROP OWNED BY {role}; DROP ROLE {role}")


def test_documented_statement_leaves_a_copy_nothing_to_run(project):
    page = (ROOT / "docs/how-to/postgresql.md").read_text()
    statement = re.search(r"```sql\n(TRUNCATE.*?)```", page, re.S)[1]
    project.create(JOBS)
    project.python("""
        from django_belay import schedules

        add.enqueue().signal("go")
        schedules.put("often", "* * * * *", add)
    """)
    project.sql(statement)
    project.python("add.enqueue()")
    project.work()
    assert project.sql("SELECT id, state FROM belay_jobs") == [(2, "succeeded")]
    assert "often" not in project.manage("belay_cron", "list").stdout
