"""Waits that end at a given time: durable sleeps, and the backoff between the attempts of a step."""

from collections.abc import Callable
from datetime import UTC, datetime, tzinfo
from functools import partial

from django_belay.contract import envelope, names
from django_belay.contract.outcome import iso
from django_belay.contract.refusals import recurring
from django_belay.engine.caller.step_definition import check_step_name
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.steps import foreign_step_error
from django_belay.engine.durable.suspension import Wait, as_timeout
from django_belay.engine.durable.waits.branch_starts import get_start
from django_belay.parsing.durations import Duration
from django_belay.records.reserved import WOKE
from django_belay.records.step_history import Header
from django_belay.records.wait_record import parse_utc_timestamp


class Timer(Wait[None]):
    """A wait for a time that its caller has recorded."""

    is_implied = True

    def __init__(self, job_run: DurableRun, until: datetime) -> None:
        self._clock = job_run.services.clock
        self.deadline = self._until = until

    def poll(self) -> bool:
        return self._until <= self._clock.now()

    def get_end_time(self) -> datetime:
        return self._until

    def record(self) -> None:
        """Do nothing, because the caller records what follows."""

    def result(self) -> None:
        return None


class LimitTimer(Timer):
    """A task's wait for a step's rate limit. While the job runs, it ends at the time that ``find_end`` returns."""

    must_park = True

    def __init__(
        self, job_run: DurableRun, find_end: Callable[[], datetime | None], deadline: datetime
    ) -> None:
        super().__init__(job_run, deadline)
        self._find_end = find_end

    def poll(self) -> bool:
        end = self._find_end()
        self._until = end or self._until
        return end is not None and super().poll()


class Sleep(Timer):
    """One ``ctx.sleep()`` call."""

    def __init__(self, job_run: DurableRun, name: str, seconds: Duration | datetime) -> None:
        check_step_name(name)
        until = job_run.services.clock.now()
        wake_time = _get_wake_time(seconds, get_start(job_run), job_run.services.options.naive_zone)
        steps = self._steps = job_run.steps
        occurrence = job_run.calls.numbering.number(partial(names.sleep_step, name))
        self.start = names.sleep_step(name, occurrence)
        self.name = WOKE + self.start
        self._header = Header(parents=job_run.calls.sequence.parents)
        step = steps.find(self.start)
        # The job may have got past this call under a version that did not repeat sleeps.
        may_be_old = (
            occurrence > 1 and steps.history.version in (None, 1) and not job_run.run.definition.is_async
        )
        if step is None and not (may_be_old and steps.history.has_later_calls()):
            step = steps.record_step(self.start, iso(wake_time))
        if step is not None:
            recorded = parse_utc_timestamp(envelope.decode_or_opaque(step.value))
            if recorded is None:
                raise foreign_step_error(step)
            until = recorded
        super().__init__(job_run, until)

    def has_ended(self) -> bool:
        return self._steps.find(self.name) is not None

    def record(self) -> None:
        if self.is_contested:
            self._steps.record(self.name, self._header.wrap(None))


def _get_wake_time(value: Duration | datetime, now: datetime, naive_zone: tzinfo | None) -> datetime:
    if isinstance(value, datetime):
        value = value.replace(tzinfo=value.tzinfo or naive_zone)
        if value.utcoffset() is None:
            raise recurring(ValueError(f"ctx.sleep() requires a datetime with a time zone, got {value}."))
        as_timeout(value - now)
        return value.astimezone(UTC)
    duration = as_timeout(value)
    if duration is None:
        raise recurring(ValueError("ctx.sleep() requires a duration or a datetime, got None."))
    return now + duration
