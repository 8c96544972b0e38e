from functools import cache

import pytest

from tests.compat.previous import COMMITS, MissingCommit, extract
from tests.compat.scenario import PREVIOUS_RELEASE
from tests.prerequisites import missing_tool
from tests.projects.conftest import project, storage  # noqa: F401


@pytest.fixture(scope="session")
def get_source(tmp_path_factory, pytestconfig):
    """A function that returns a directory with the package of a release, given its version or commit."""

    @cache
    def get_source(release):
        try:
            return extract(COMMITS.get(release, release), tmp_path_factory.mktemp("release"))
        except MissingCommit as error:
            missing_tool(pytestconfig, str(error))

    return get_source


@pytest.fixture(params=[PREVIOUS_RELEASE, pytest.param("1.5", marks=pytest.mark.release)])
def earlier_source(get_source, request):
    """The package of the previous release, and that of 1.5, whose handshake and records differ."""
    return get_source(request.param)
