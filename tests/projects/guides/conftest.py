import pytest

from tests.projects.guides.guide import Guide


@pytest.fixture
def guide(project):
    guide = Guide(project)
    yield guide
    guide.close()
    assert guide.remaining == [], "The test did not run every block of its page."
