"""Django signals for job events. ``sender`` is the job's kind, and exceptions in receivers are logged.

- ``job_enqueued(job_ids, queue)`` is sent when jobs are inserted, except by a schedule or ``on_failure``. On
  PostgreSQL, the transaction may still be rolled back. For child jobs, the parent's worker sends it.
- ``job_started(job)`` is sent before each attempt.
- ``job_finished(job, state, outcome, duration_s)`` is sent by the process that has just stored an outcome.
- ``lease_lost(job)`` is sent when an attempt is stopped because it lost its lease.

``job`` is the row as it was claimed, or the stored row for a reclaim or a cancellation outside an attempt.
Future versions may add arguments but will not remove any.
"""

from django.dispatch import Signal

job_enqueued = Signal()
job_started = Signal()
job_finished = Signal()
lease_lost = Signal()
