"""Read and write a job's step history and event stream (§8.2, §3)."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from django_belay.contract.job import JSON, Event, RunStatus, Step
from django_belay.exceptions import Contended, JobNotFound, Unavailable
from django_belay.records.quotas import LimitKey
from django_belay.storage.base import NewStep, StepWritten
from django_belay.storage.postgres.coalescing import Coalescer, RunSeparately
from django_belay.storage.postgres.pins import Pin, PinMixin, array_params
from django_belay.storage.postgres.rows import from_row, json_text, to_params
from django_belay.storage.postgres.session import Rows, Session

# An append is retried when a concurrent append to the same job takes its sequence number.
MAX_TRIES = 100


class StepWrite(NamedTuple):
    """The arguments of one ``put_step()`` call."""

    pin: Pin
    step: NewStep
    now: datetime


class StepMixin(PinMixin):
    _status_reader: Coalescer[int, RunStatus] | None
    _history_reader: Coalescer[Pin, list[Step]] | None
    _step_writer: Coalescer[StepWrite, StepWritten] | None

    def get_run_status(self, job_id: int) -> RunStatus:
        if self._status_reader is not None:
            return self._status_reader.submit(job_id)
        return _read_status(self.session, job_id)

    def get_run_statuses(self, job_ids: Sequence[int]) -> Mapping[int, RunStatus]:
        return _read_statuses(self.session, job_ids)

    def get_steps(self, job_id: int) -> list[Step]:
        if self._history_reader is not None:
            return self._history_reader.submit(self._pin(job_id))
        return _read_history(self.session, self._pin(job_id))

    def get_short_histories(self, job_ids: Sequence[int]) -> Mapping[int, list[Step]]:
        histories: dict[int, list[Step]] = {job_id: [] for job_id in job_ids}
        for *row, is_long in self.session.run("get_short_histories", array_params(map(self._pin, histories))):
            if is_long:
                histories.pop(row[0], None)
            elif (steps := histories.get(row[0])) is not None:
                steps.append(from_row(Step, row))
        return histories

    def get_outlines(self, job_ids: Sequence[int]) -> Mapping[int, list[Step]]:
        histories: dict[int, list[Step]] = {job_id: [] for job_id in job_ids}
        for row in self.session.run("get_outlines", {"job_ids": list(histories)}):
            histories[row[0]].append(from_row(Step, row))
        return histories

    def find_step(self, job_id: int, name: str) -> Step | None:
        rows = self.session.run("find_step", {**self._pin(job_id).params, "name": name})
        return from_row(Step, rows[0]) if rows else None

    def put_step(
        self,
        job_id: int,
        step: NewStep,
        *,
        ancestor_ids: Sequence[int] = (),
        charges: Sequence[tuple[LimitKey, str]] = (),
        now: datetime,
    ) -> StepWritten:
        write = StepWrite(self._pin(job_id), step, now)
        if self._step_writer is None or ancestor_ids or charges:
            written = _put_step(self.session, write, ancestor_ids, charges)
        else:
            written = self._step_writer.submit(write)
        if not written.inserted and (recorded := self.find_step(job_id, step.name)):
            return replace(written, value=recorded.value)
        return written

    def put_steps(self, job_ids: Sequence[int], steps: Sequence[NewStep], *, now: datetime) -> None:
        writes = [StepWrite(self._pin(pk), step, now) for pk, step in zip(job_ids, steps, strict=True)]
        written = _read_written(self.session.run("put_steps", _build_params(writes)), writes)
        for write in writes:
            if write.pin.job_id not in written:  # The job is locked or missing.
                with suppress(JobNotFound):
                    _put_step(self.session, write)

    def append_event(self, job_id: int, payload: JSON, *, now: datetime) -> int:
        params = {**self._pin(job_id).params, "payload": json_text(payload), "now": now}
        for _ in range(MAX_TRIES):
            rows = self.session.run("append_event", params)
            if not rows:
                raise JobNotFound(job_id)
            if rows[0][0] is not None:
                return int(rows[0][0])
        raise Contended(
            f"Could not append an event to job {job_id} after {MAX_TRIES} conflicts with concurrent appends."
        )

    def list_events(self, job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]:
        rows = self.session.run("list_events", {**self._pin(job_id).params, "after": after, "limit": limit})
        return [from_row(Event, row) for row in rows]


def _read_statuses(session: Session, job_ids: Sequence[int]) -> dict[int, RunStatus]:
    rows = session.run("get_run_statuses", {"job_ids": list(job_ids)})
    return {row[0]: RunStatus(*row[1:]) for row in rows}


def _read_status(session: Session, job_id: int) -> RunStatus:
    rows = session.run("get_run_status", {"job_id": job_id})
    if not rows:
        raise JobNotFound(job_id)
    return RunStatus(*rows[0])


def _read_history(session: Session, pin: Pin) -> list[Step]:
    return [from_row(Step, row) for row in session.run("get_steps", pin.params)]


def create_status_reader(session: Session) -> Coalescer[int, RunStatus]:
    """Return a coalescer that batches run status reads from concurrent threads."""

    def read_batch(job_ids: Sequence[int]) -> list[RunStatus | Exception]:
        statuses = _read_statuses(session, job_ids)
        return [statuses.get(job_id) or JobNotFound(job_id) for job_id in job_ids]

    return Coalescer(partial(_read_status, session), read_batch, key=lambda job_id: job_id)


def create_history_reader(session: Session) -> Coalescer[Pin, list[Step]]:
    """Return a coalescer that batches step history reads from concurrent threads."""

    def read_batch(pins: Sequence[Pin]) -> list[list[Step] | Exception]:
        histories: dict[int, list[Step]] = {pin.job_id: [] for pin in pins}
        for row in session.run("get_histories", array_params(pins)):
            histories[row[0]].append(from_row(Step, row))
        return [histories[pin.job_id] for pin in pins]

    return Coalescer(partial(_read_history, session), read_batch, key=lambda pin: pin.job_id)


def create_step_writer(session: Session) -> Coalescer[StepWrite, StepWritten]:
    """Return a coalescer that batches step writes of different jobs."""

    def write_batch(writes: Sequence[StepWrite]) -> list[StepWritten | Exception]:
        try:
            written = _read_written(session.run("put_steps", _build_params(writes)), writes)
        except Unavailable as error:
            # The batch may have committed, so repeating a paid step's write could charge it twice.
            return [copy(error) if write.step.has_cost else RunSeparately() for write in writes]
        return [written.get(write.pin.job_id) or RunSeparately() for write in writes]

    return Coalescer(partial(_put_step, session), write_batch, key=lambda write: write.pin.job_id)


def _put_step(
    session: Session,
    write: StepWrite,
    ancestor_ids: Sequence[int] = (),
    charges: Sequence[tuple[LimitKey, str]] = (),
) -> StepWritten:
    """Write a batch of one step. If that skips the job, wait for its lock and write it again."""
    step, params = write.step, _build_params([write])
    rows = [] if ancestor_ids or charges else session.run("put_steps", params)
    if not rows:
        names = ["lock_ancestors", "charge_ancestors"] if ancestor_ids else []
        names += ["lock_for_paid_step" if step.has_cost else "lock_for_free_step"]
        # Many jobs charge one cap, so its row is locked only once there is nothing else to wait for.
        names += ["charge_caps", "put_steps"] if charges else ["put_steps"]
        params["charges"] = json_text([{**key.to_columns(), "period": period} for key, period in charges])
        params |= write.pin.params | to_params(step) | {"ids": list(ancestor_ids)}
        rows = session.run_together(names, params)[-1]
    if not rows:
        raise JobNotFound(write.pin.job_id)
    return _read_written(rows, [write])[write.pin.job_id]


def _build_params(writes: Sequence[StepWrite]) -> dict[str, Any]:
    steps, data = [], bytearray()
    for (job_id, pinned_at), step, now in sorted(writes):  # A fixed order of jobs prevents deadlocks.
        steps.append(
            {
                "id": job_id,
                "pinned_at": pinned_at,
                "name": step.name,
                "start": len(data) + 1,
                "size": len(step.value),
                "usd_micros": step.usd_micros,
                "tokens": step.tokens,
                "now": now,
            }
        )
        data += step.value
    return {"steps": json_text(steps), "data": data}


def _read_written(rows: Rows, writes: Sequence[StepWrite]) -> dict[int, StepWritten]:
    """Return the results of ``put_steps`` by job ID, without the values of earlier records."""
    values = {write.pin.job_id: write.step.value for write in writes}
    return {
        job_id: StepWritten(values[job_id] if inserted else None, inserted, RunStatus(*status))
        for job_id, inserted, *status in rows
    }
