"""Hooks that run while a worker starts."""

from celery import signals
from proj.celery import app

received = []


@signals.after_setup_logger.connect
@signals.after_setup_task_logger.connect
def on_logger(signal, logger, **kwargs):
    received.append([signal.name, logger.name, sum(hasattr(item, "stream") for item in logger.handlers)])


@signals.celeryd_after_setup.connect
def on_setup(signal, **kwargs):
    received.append([signal.name])


@app.task
def list_signals():
    return received
