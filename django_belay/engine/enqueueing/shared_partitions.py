"""Warn about jobs that share a partition (§6) by accident."""

from django_belay.contract.admission import Partition
from django_belay.contract.job import Job
from django_belay.engine.telemetry import worker_log
from django_belay.registry import JobDefinition

_checked_partitions: set[tuple[str, str, Partition]] = set()


def warn_about_shared_partition(job: Job, definition: JobDefinition, partition: Partition) -> None:
    """Log a warning, once per kind, queue and process, if claims cannot read a job's partition argument."""
    is_readable = partition.column == "meta" or not isinstance(job.input, dict) or partition.key in job.input
    if is_readable or (job.kind, job.queue, partition) in _checked_partitions:
        return
    _checked_partitions.add((job.kind, job.queue, partition))
    if partition.key in definition.codec.call_signature.parameters:
        worker_log.warning(
            "Job %s (%s) is not limited by its argument %r, because it was not enqueued with that partition "
            'for queue %r in BELAY["QUEUES"]. Such jobs share one limit.',
            job.id,
            job.kind,
            partition.key,
            job.queue,
        )
