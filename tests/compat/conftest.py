from tests.projects.conftest import project, storage  # noqa: F401
