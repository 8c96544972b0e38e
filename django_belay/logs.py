"""A filter for the handlers in ``LOGGING``."""

import logging

from django_belay.engine.run import current_run

__all__ = ["JobIdFilter"]


class JobIdFilter(logging.Filter):
    """Sets ``belay_job_id`` on each record that lacks it: the ID of the running job, or ``None`` outside a job.

    In a chunk, it is the ID of the first job. Add the filter to a ``QueueHandler`` itself, because the handlers
    behind one run in another thread.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        run = current_run.get()
        vars(record).setdefault("belay_job_id", None if run is None else run.job.id)
        return True
