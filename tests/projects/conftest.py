import pytest

from tests.projects.project import temporary_project


@pytest.fixture
def storage():
    """The job storage of ``project``. Parametrize a test with this name to run it on the journal too."""
    return "postgres"


@pytest.fixture
def project(tmp_path, postgres_server, storage):
    with temporary_project(tmp_path, postgres_server, storage) as project:
        yield project
