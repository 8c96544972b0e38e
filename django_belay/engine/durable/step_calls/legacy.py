"""Continue the ``ctx.step()`` calls of 1.5 and earlier, which recorded neither their arguments nor their failures."""

from collections.abc import Iterable

from django_belay.contract.job import Step
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.index import History
from django_belay.engine.durable.step_calls.argument_watch import ArgumentWatch, watch_arguments
from django_belay.records.step_history import Header, read_value


def shares_its_calls(history: History, step: str, *, is_repeat: bool) -> bool:
    """Return whether several tries of a failed step have counted their inner calls together. No run may skip one."""
    if not (history.is_older_than(3) and history.nested_in(step)):
        return False
    return is_repeat or any(history.unused(step))


def restore_instances(
    job_run: DurableRun, step: str, record: Step, values: Iterable[object]
) -> ArgumentWatch | None:
    """Restore the fields in a ``$saved:`` record's value. It has only the instances that are among ``values``."""
    watch = watch_arguments(job_run, step, restore_instances, {}, values)
    if watch:
        watch.restore(Header(instances=read_value(record)))
    return watch
