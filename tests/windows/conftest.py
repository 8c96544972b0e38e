import ctypes
import sys
import uuid
from contextlib import closing

import psycopg
import pytest

from django_belay.testing.postgres import find_postgres

from .project import Project

collect_ignore_glob = [] if sys.platform == "win32" else ["test_*.py"]


@pytest.fixture(scope="session", autouse=True)
def _enable_ctrl_c():
    """A CI runner may start pytest with Ctrl-C disabled, which its children would inherit."""
    ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)


@pytest.fixture
def postgres_database():
    """The ``DATABASES`` entry of a new database."""
    server, name = find_postgres("url"), f"windows_{uuid.uuid4().hex[:12]}"
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name} ENCODING 'UTF8' TEMPLATE template0")
        yield {**server.django_settings(), "NAME": name}
        connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture(params=["postgresql", "sqlite"])
def database(request):
    return request.param


@pytest.fixture
def project(request, database, tmp_path_factory):
    """An empty project on each database, unless the test is marked ``only_postgresql`` or ``only_sqlite``."""
    postgres = request.getfixturevalue("postgres_database") if database == "postgresql" else None
    with closing(Project(tmp_path_factory.mktemp("p") / "Zoë shop", postgres)) as project:
        yield project
