"""Projects that used psycopg2 before they installed django_belay. Only the environment of Python 3.15 has it."""

from importlib.util import find_spec

import pytest

pytestmark = pytest.mark.skipif(find_spec("psycopg2") is None, reason="requires psycopg2")

SHOW_LEVEL = """
from django.db import connection, transaction
with transaction.atomic(), connection.cursor() as cursor:
    cursor.execute("SHOW transaction_isolation")
    print(connection.Database.__name__, cursor.fetchone()[0])
"""
SERIALIZABLE = """
    import psycopg2.extensions
    DATABASES["default"]["OPTIONS"] = {"isolation_level": psycopg2.extensions.ISOLATION_LEVEL_SERIALIZABLE}
"""


def show_level(project):
    return project.manage("shell", "-v0", "-c", SHOW_LEVEL).stdout.strip()


def test_changed_isolation_level_is_refused_until_the_hint_is_followed(project):
    project.create(settings=SERIALIZABLE, migrate=False)
    assert show_level(project) == "psycopg repeatable read"
    done = project.manage("migrate", check=False)
    output = done.stderr
    assert done.returncode == 1
    assert "belay.E047" in output
    assert "use psycopg.IsolationLevel.SERIALIZABLE." in output

    settings = """
        import psycopg
        DATABASES["default"]["OPTIONS"] = {"isolation_level": psycopg.IsolationLevel.SERIALIZABLE}
    """
    project.create(settings=settings, migrate=False)
    assert show_level(project) == "psycopg serializable"
    assert "no issues" in project.manage("check").stdout


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_psycopg_that_cannot_load_is_reported_if_jobs_need_it(project, storage):
    project.environment["PSYCOPG_IMPL"] = (
        "c"  # It is not installed, so the import fails as it does without libpq.
    )
    listen = {"STORAGE": {"OPTIONS": {"listen_dsn": "dbname=shop"}}}
    project.create(settings=SERIALIZABLE, migrate=False, **listen)
    assert show_level(project) == "psycopg2 serializable"
    output = project.manage("check").stderr
    assert ("belay.W048" in output) == (storage == "postgres")
    assert "belay.E047" not in output
