"""Empty the job tables after transactional tests. Django only flushes the tables of managed models."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.apps import AppConfig
from django.db import connections
from django.db.models.signals import post_migrate

#: Without the timeout, a transaction that a test left open would block TRUNCATE forever.
TRUNCATE_SQL = """
SET lock_timeout = '20s';
TRUNCATE belay_jobs, belay_steps, belay_events, belay_signals, belay_rate, belay_queues, belay_crons,
         belay_x_nodes, belay_x_cron_slots, belay_x_waiters, belay_x_queues, belay_x_queue_pauses, belay_x_crons,
         belay_x_rollups, belay_x_rollup_writers, belay_x_usage;
RESET lock_timeout
"""


@contextmanager
def flush_job_tables() -> Iterator[None]:
    """Make the ``flush`` command also empty the job tables within this block."""
    uid = object()  # Unique per call, because the pytest plugin and the mixin nest these blocks.
    post_migrate.connect(_truncate_job_tables, dispatch_uid=uid)
    try:
        yield
    finally:
        post_migrate.disconnect(dispatch_uid=uid)


def _truncate_job_tables(sender: AppConfig, using: str, **kwargs: Any) -> None:
    is_flush = "plan" not in kwargs  # ``migrate`` sends the same signal, with its plan
    if sender.label != "belay" or not is_flush or connections[using].vendor != "postgresql":
        return
    with connections[using].cursor() as cursor:
        # The job tables may be in another database.
        cursor.execute("SELECT to_regclass('belay_x_queue_pauses') IS NOT NULL")
        if cursor.fetchone() == (True,):
            cursor.execute(TRUNCATE_SQL)
