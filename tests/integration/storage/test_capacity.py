"""What counts as a full server."""

import psycopg
import pytest

from django_belay.db.job_connections.postgres import is_server_full
from django_belay.storage.postgres.capacity import read_limits
from django_belay.testing.embedded import start_cluster

pytestmark = pytest.mark.postgres


def test_reserved_connections_are_left_out(request):
    cluster = start_cluster()
    request.addfinalizer(cluster.stop)
    with psycopg.connect(cluster.dsn, autocommit=True) as admin:
        before = read_limits(admin)[0].capacity
        admin.execute("ALTER SYSTEM SET reserved_connections = 5")
    cluster.restart("fast")
    with psycopg.connect(cluster.dsn, autocommit=True) as admin:
        assert read_limits(admin)[0].capacity == before - 5


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            "(EMAXCONNSESSION) max clients reached in session mode - max clients are limited to pool_size: 15",
            True,
        ),
        ("Max client connections reached", True),
        ("no more connections allowed (max_client_conn)", True),
        ("sorry, too many clients already", True),
        ('password authentication failed for user "shop"', False),
    ],
)
def test_job_waits_only_if_the_server_or_pooler_is_full(message, expected):
    assert is_server_full(psycopg.OperationalError(f"connection failed: FATAL:  {message}")) is expected
