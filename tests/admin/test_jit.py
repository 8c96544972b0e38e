"""The admin's ORM queries run without PostgreSQL's JIT compiler."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest
from django.db import connection
from django.test import Client
from django.urls import reverse

from tests.app import jobs

pytestmark = [pytest.mark.postgres, pytest.mark.django_db]


def test_job_page_turns_the_compiler_off(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    url = reverse("admin:belay_job_change", args=[jobs.echo.enqueue(1).id])
    raw, execute, settings = connection.connection, psycopg.Cursor.execute, []
    raw.execute("SET LOCAL jit = on")

    def record(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
        if '"belay_jobs"."parent_id" =' in str(query):
            settings.append(execute(raw.cursor(), "SHOW jit"))
        return execute(cursor, query, *args, **kwargs)

    monkeypatch.setattr(psycopg.Cursor, "execute", record)
    assert viewer.get(url).status_code == 200
    assert {cursor.fetchone() for cursor in settings} == {("off",)}
    assert raw.execute("SHOW jit").fetchone() == ("on",)
