"""Only a system check imports this module."""

from proj.celery import app


@app.task
def audit_orders():
    return "audited"
