"""Only the ``imports`` option of Celery names this module."""

from celery import shared_task


@shared_task
def export_orders():
    return "exported"
