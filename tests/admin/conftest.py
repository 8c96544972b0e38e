import pytest
from django.test import Client

from tests.admin.helpers import user_with


@pytest.fixture
def viewer() -> Client:
    """A client whose user can view jobs, but not their payloads."""
    return user_with("view_job", name="viewer")
