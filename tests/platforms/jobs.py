"""A job that triggers the server's ``idle_in_transaction_session_timeout``."""

from __future__ import annotations

import time

from django.db import connection

from django_belay import job
from soak.worker.effects import record_effect


@job(kind="Platforms.Idles", queue="default", backoff=[0.1])
def idles(ctx, seconds: float) -> int:
    """Leave a transaction idle during the first attempt."""

    def body() -> int:
        record_effect(ctx.id, "inside", ctx.attempt)
        if ctx.attempt == 1:
            time.sleep(seconds)
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        return ctx.attempt

    return ctx.step("transaction", body, atomic=True)
