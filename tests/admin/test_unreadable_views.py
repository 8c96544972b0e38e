"""A statistics view that the database role may not read is not an outage."""

from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection
from django.urls import reverse

from django_belay.contrib.health import health
from django_belay.contrib.prometheus import BelayCollector

pytestmark = [pytest.mark.postgres, pytest.mark.django_db]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("target", "view"),
    [
        ("pg_replication_slots", "pg_replication_slots"),
        ("pg_prepared_xacts", "pg_prepared_xacts"),
        ("pg_stat_progress_vacuum", "pg_stat_progress_vacuum"),
        ("pg_stat_user_tables", "pg_stat_user_tables"),
        ("pg_stat_activity", "pg_stat_activity"),
        ("FUNCTION pg_stat_get_activity", "pg_stat_activity"),
    ],
)
def test_monitoring_continues_without_the_view(rf, viewer, target, view):
    """The test's transaction also shows that nothing aborts the transaction of a request."""
    with connection.cursor() as cursor:
        if cursor.execute("SHOW is_superuser").fetchone() != ("on",):
            pytest.skip("Only a superuser can revoke access to a system view.")
        cursor.execute(
            "CREATE ROLE belay_restricted; GRANT ALL ON ALL TABLES IN SCHEMA public TO belay_restricted; "
            f"REVOKE ALL ON {target} FROM PUBLIC; SET LOCAL ROLE belay_restricted"
        )
    has_rows = view != "pg_stat_user_tables"

    assert health(rf.get("/", headers={"Authorization": "Bearer t"}), token="t").status_code == 200

    metrics = {family.name: family.samples for family in BelayCollector().collect()}
    assert (metrics["belay_up"][0].value, "belay_storage_rows" in metrics) == (1, has_rows)

    call_command("belay_stats", stdout=(out := StringIO()))
    assert f"views that the database role may not read: {view}\n" in out.getvalue()
    assert ("estimated rows" in out.getvalue()) == has_rows
    assert "transaction: none" not in out.getvalue()

    page = viewer.get(reverse("admin:belay_overview")).content.decode()
    assert (view in page, "Rows in belay_jobs" in page) == (True, has_rows)
