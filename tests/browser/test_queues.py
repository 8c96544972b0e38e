"""What an operator does, in a real browser."""

from __future__ import annotations

import pytest

from tests.app import jobs
from tests.browser.conftest import Desk

pytestmark = pytest.mark.django_db(transaction=True)


def test_jobs_are_listed(desk: Desk) -> None:
    jobs.echo.enqueue("x")
    page = desk.open("/admin/belay/job/")
    page.get_by_role("link", name="belay_testapp.echo").or_(
        page.get_by_text("belay_testapp.echo")
    ).first.wait_for()
    assert page.title()
