import uuid

import pytest

from tests.projects.project import Project, connect


@pytest.fixture
def storage():
    """The job storage of ``project``. Parametrize a test with this name to run it on the journal too."""
    return "postgres"


@pytest.fixture
def project(tmp_path, postgres_server, storage):
    server, name = postgres_server.django_settings(), f"project_{uuid.uuid4().hex[:12]}"
    with connect(server) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    project = Project(tmp_path, {**server, "NAME": name}, storage)
    yield project
    project.close()
    with connect(server) as connection:
        connection.execute(f"DROP DATABASE {name} WITH (FORCE)")
