"""Suspend a job until a person approves or rejects a request."""

from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Protocol

from django.forms import BaseForm, FileField, Form

from django_belay import conf
from django_belay._api import control, form_data, reach
from django_belay._api.async_wrappers import make_async
from django_belay._api.boundary import running
from django_belay._api.waits import list_awaited_names
from django_belay.contract import envelope
from django_belay.contract.encryption import is_encrypted, is_encrypted_data, remember_keys
from django_belay.contract.job import JSON, Job, Step
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import iso
from django_belay.contract.state import format_state, is_terminal
from django_belay.contract.validation import check_text
from django_belay.db import storage_for_client
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import (
    ApprovalNotPending,
    ConfigurationError,
    InvalidAnswer,
    InvalidInput,
)
from django_belay.parsing.durations import Duration
from django_belay.records.approval_record import WAKE_UP, describe_answer, open_requests
from django_belay.records.encrypted_data import decrypt_step, encrypt_step, reveal_step
from django_belay.records.encrypted_errors import PLACEHOLDER
from django_belay.records.erasure import ERASED
from django_belay.records.reserved import ANSWER, REQUEST
from django_belay.records.step_history import Header, read_value, unwrap
from django_belay.records.wait_record import parse_utc_timestamp
from django_belay.steps import current_step, require_job_run, step
from django_belay.storage.base import JobFilter
from django_belay.storage.base.writes import Answer

__all__ = [
    "Decision",
    "PendingApproval",
    "aapprove",
    "apending",
    "approve",
    "areject",
    "arequest",
    "pending",
    "reject",
    "request",
]


class UserLike(Protocol):
    """The type of ``request.user``. Django's own classes can't be imported before the apps are loaded."""

    def get_username(self) -> str: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The result of a request. Its truth value is ``approved``.

    Attributes:
        approved: Whether the request was approved.
        by: The name of the person who answered. It is empty after a timeout.
        at: When the answer or the timeout was recorded.
        comment: The person's comment.
        data: The form's cleaned data. It is empty if no form was filled in.
        timed_out: Whether the deadline passed without an answer.
    """

    approved: bool
    by: str
    at: datetime
    comment: str
    data: dict[str, Any]
    timed_out: bool

    def __bool__(self) -> bool:
        return self.approved


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingApproval:
    """A request that is waiting for an answer.

    Attributes:
        job_id: The ID of the job that made the request.
        id: The request's step name, such as ``approval#2``. It is unique within the job.
        prompt: The text to show to the person.
        requested_at: When the job made the request.
        deadline: When the request times out, or ``None``.
        form_name: The dotted name of the form class, or ``None``.
        initial: The values that the form is prefilled with.
    """

    job_id: int
    id: str
    prompt: str
    requested_at: datetime | None
    deadline: datetime | None
    form_name: str | None
    initial: dict[str, Any] = field(default_factory=dict, hash=False)

    @property
    def form(self) -> type[BaseForm] | None:
        """The form class, if any. Raises ``ConfigurationError`` if this process has not loaded it."""
        return None if self.form_name is None else form_data.find_form(self.form_name)

    def get_form(self, data: Mapping[str, Any] | None = None) -> BaseForm:
        """Return the prefilled form, bound to ``data`` if that is given. Without a form, it has no fields."""
        return form_data.build(self.form or Form, self.initial, data)


def request(
    prompt: str,
    *,
    timeout: Duration | None = None,
    form: type[BaseForm] | None = None,
    initial: Mapping[str, Any] | None = None,
    name: str = "approval",
) -> Decision:
    """Suspend the running job until a person answers or the timeout expires, and return the decision.

    Args:
        prompt: The text to show. Like a step's argument, it must be the same in every run of the job.
        timeout: A duration, measured from when the job first reaches this call.
        form: A form class that the person must fill in to approve. It cannot have file fields.
        initial: Values to prefill the form with, by field name. Those of the job's first run are kept.
        name: The name in the step history.
    """
    job_run = current_job_run.get()
    race_start = running.find_start(job_run, has_begun=False) if job_run else None

    @step(name=name, max_attempts=1)
    def ask(prompt: str) -> Any:
        request = _Request(prompt, timeout, form, initial)
        request.start(race_start)
        while request.answer is None:
            request.accept(running.wait_for(request.job_run, request.create_wait))
        return request.answer

    return _to_decision(ask(str(prompt)))


def arequest(
    prompt: str,
    *,
    timeout: Duration | None = None,
    form: type[BaseForm] | None = None,
    initial: Mapping[str, Any] | None = None,
    name: str = "approval",
) -> Coroutine[Any, Any, Decision]:
    """Async variant of ``request()``."""

    @step(name=name, max_attempts=1)
    async def ask(prompt: str) -> Any:
        request = _Request(prompt, timeout, form, initial)
        await request.job_run.call_durable(request.start, in_job_thread=bool(initial))
        while request.answer is None:
            payload = await running.wait_for_async(request.job_run, request.create_wait)
            await request.job_run.call_durable(partial(request.accept, payload), in_job_thread=bool(form))
        return request.answer

    async def decide() -> Decision:
        return _to_decision(await call)

    call = ask(str(prompt))  # Number the call now, as @step does, rather than when it is awaited.
    return decide()


class _Request:
    """The records of one request, which is made inside its own step."""

    def __init__(
        self,
        prompt: str,
        timeout: Duration | None,
        form: type[BaseForm] | None,
        initial: Mapping[str, Any] | None,
    ) -> None:
        self._initial = initial or {}
        self._prompt, self._timeout, self._form = prompt, running.as_timeout(timeout), form
        if form is not None or initial:
            _check_form(form)
        self.job_run, self._call = require_job_run(), current_step().name
        self._sequence = self.job_run.calls.sequence
        self._deadline: datetime | None = None
        self.answer: JSON = None

    def start(self, since: datetime | None = None) -> None:
        since = since or self.job_run.services.clock.now()
        until = None if self._timeout is None else iso(since + self._timeout)
        form = self._form and form_data.form_name(self._form)
        record: JSON = {"prompt": self._prompt, "until": until, "form": form}
        if self._form and self._initial:
            record["initial"] = form_data.encode_initial(self._form, self._initial)
        recorded = self._record(REQUEST, record)
        self._initial = _read_initial(recorded)
        self._deadline = parse_utc_timestamp(recorded["until"])

    def create_wait(self) -> running.AnswerWait:
        now = self.job_run.services.clock.now()
        remaining = None if self._deadline is None else max(self._deadline - now, timedelta(0))
        return running.AnswerWait(self.job_run, self._call, remaining, newer=True)

    def accept(self, payload: JSON) -> None:
        """Set ``answer`` after a wait, unless the signal that ended it is not a valid answer."""
        steps = self.job_run.steps
        with self.job_run.run.engine():
            found = running.find_answer(self.job_run, self._call)
            answer = found and read_value(steps.decrypt([found])[0])
        if answer is None and payload is running.TIMED_OUT:
            answer = {**_new_answer(False, "", "", {}), "timed_out": True}
        # An earlier run has rejected the signal if it started another wait.
        if answer is None and payload != WAKE_UP and not any(steps.history.unused(self._call)):
            answer = _read_signal(self.job_run.run.job, payload, self._form, self._initial)
        if answer is not None:
            steps.skip(self._call)
            self.answer = self._record(ANSWER, answer)

    def _record(self, prefix: str, value: JSON) -> JSON:
        with self.job_run.run.engine():
            self.job_run.calls.numbering.record_started(self._sequence)
            header = Header(parents=self._sequence.parents)
            return unwrap(self.job_run.steps.record(prefix + self._call, header.wrap(value)))


def _check_form(form: object) -> None:
    if not (isinstance(form, type) and issubclass(form, BaseForm)):
        raise ConfigurationError(f"form must be a Django form class, got {form!r:.60}.")
    if any(isinstance(item, FileField) for item in getattr(form, "base_fields", {}).values()):
        raise ConfigurationError(f"{form.__name__} has a file field, which an approval cannot store.")


def _read_initial(record: JSON) -> dict[str, Any]:
    return dict(form_data.decode(record.get("initial", {})))


def _read_signal(job: Job, payload: JSON, form: type[BaseForm] | None, initial: Mapping[str, Any]) -> JSON:
    """Return the answer in a raw signal, or ``None`` if it is invalid."""
    problem = 'expected {"approved": true or false, "by": a name}'
    match {"comment": "", "data": None, **payload} if isinstance(payload, dict) else None:
        case {
            "approved": bool(approved),
            "by": str(by),
            "comment": str(comment),
            "data": dict() | None as data,
        } if by:
            try:
                cleaned = form_data.clean(form, initial, data or {}) if form and (approved or data) else {}
                return _new_answer(approved, by, comment, cleaned)
            # Form fields expect strings, and some raise the other exceptions for other JSON types.
            except InvalidAnswer, AttributeError, TypeError:
                problem = "the form data is invalid"
    worker_log.warning(
        "Job %s ignored an answer to %r: %s.", job.id, current_step().name, problem, extra=job_log_fields(job)
    )
    return None


def _new_answer(approved: bool, by: str, comment: str, data: JSON) -> dict[str, JSON]:
    at = iso(conf.clock().now())
    return {"approved": approved, "by": by, "at": at, "comment": comment, "data": data, "timed_out": False}


def _to_decision(answer: JSON) -> Decision:
    return Decision(
        **{**answer, "at": datetime.fromisoformat(answer["at"]), "data": form_data.decode(answer["data"])}
    )


def pending(job_id: int | str | None = None) -> list[PendingApproval]:
    """Return the unanswered requests of one job, or of all awaiting jobs, oldest job first."""
    if job_id is not None:
        job = control.get_latest(job_id)
        return _list_pending(job, control.get_steps(job.id))
    storage, before_id = storage_for_client().storage, None
    found: list[PendingApproval] = []
    while jobs := storage.list_jobs(
        reach.narrow(JobFilter(states=["awaiting"], before_id=before_id)), limit=200
    ):
        found += list_pending_of(jobs)
        before_id = jobs[-1].id
    return sorted(found, key=lambda approval: approval.job_id)


def list_pending_of(jobs: Sequence[Job]) -> list[PendingApproval]:
    """Return the unanswered requests of several jobs, reading their step histories together."""
    storage = storage_for_client().storage.pinned_to(jobs)
    histories = storage.get_short_histories([job.id for job in jobs])
    return [
        approval
        for job in jobs
        for approval in _list_pending(job, histories.get(job.id) or storage.get_steps(job.id))
    ]


def _list_pending(job: Job, steps: Sequence[Step]) -> list[PendingApproval]:
    found, keys = [], remember_keys(conf.get().encryption_keys)
    for call, record in () if is_terminal(job.state) else open_requests(steps).items():
        value = unwrap(envelope.decode(reveal_step(record.name, record.value, keys)))
        if is_encrypted_data(value["prompt"]):  # One missing key must not hide the other jobs' requests.
            value |= {"prompt": PLACEHOLDER, "initial": {}}
        deadline = parse_utc_timestamp(value["until"])
        if deadline is None or deadline > conf.clock().now():
            found.append(
                PendingApproval(
                    job_id=job.id,
                    id=call,
                    prompt=value["prompt"],
                    requested_at=record.inserted_at,
                    deadline=deadline,
                    form_name=value["form"],
                    initial=_read_initial(value),
                )
            )
    return found


def approve(
    job_id: int | str,
    *,
    by: str | UserLike,
    data: Mapping[str, Any] | None = None,
    comment: str = "",
    request_id: str | None = None,
) -> None:
    """Approve a pending request and wake its job. Inside ``atomic()``, this takes effect at the commit.

    Args:
        job_id: The job's ID.
        by: A name, or an authenticated user whose username is recorded. Permissions are not checked.
        data: The data for the request's form, such as ``request.POST``. It is ignored if there is no form.
        comment: Up to 1,000 characters.
        request_id: The ``id`` of the request that the person saw. It is required if the job has made several
            requests or has continued, so that a repeated submission cannot answer the next request.

    Raises:
        InvalidAnswer: The form is invalid. The request stays pending.
        ApprovalNotPending: The request is already answered, has timed out or does not exist, or the job has
            finished. The message says which.
        InvalidInput: ``by`` or ``comment`` is invalid, or ``request_id`` is required and missing.
    """
    _answer(job_id, request_id, True, by, data or {}, comment)


def reject(
    job_id: int | str,
    *,
    by: str | UserLike,
    data: Mapping[str, Any] | None = None,
    comment: str = "",
    request_id: str | None = None,
) -> None:
    """Reject a pending request. Like ``approve()``, but the form is validated only if ``data`` is given."""
    _answer(job_id, request_id, False, by, data or None, comment)


def _answer(
    job_id: int | str,
    request_id: str | None,
    approved: bool,
    by: Any,
    data: Mapping[str, Any] | None,
    comment: str,
) -> None:
    by = str(by.get_username()) if hasattr(by, "get_username") else by
    if not (by := check_text("by", by)):
        raise InvalidInput("must be a name or an authenticated user.", path="by")
    comment = check_text("comment", comment)
    # Each continuation numbers its requests from the start, so a request's ID belongs to one row.
    job = control.get_latest(job_id) if request_id is None else control.get_row(job_id)
    has_continued = job.id != control.check_id(job_id)
    job_id, steps = job.id, control.get_steps(job.id)
    matches = [approval for approval in _list_pending(job, steps) if request_id in (None, approval.id)]
    if not matches:
        recorded = {record.name for record in steps}
        for name in list_awaited_names(job):
            if ANSWER + name in recorded:
                control.signal(job_scope(job_id), name, WAKE_UP)  # The first sender may have crashed.
        raise ApprovalNotPending(
            f"Job {job_id} has no pending approval request{_explain_not_pending(job, steps, request_id)}."
        )
    if request_id is None and (has_continued or sum(one.name.startswith(REQUEST) for one in steps) > 1):
        reason = (
            f"the job has continued as job {job_id}"
            if has_continued
            else f"job {job_id} has made several requests"
        )
        ids = " or ".join(repr(approval.id) for approval in matches)
        raise InvalidInput(f"is required, because {reason}. Answer {ids} of job {job_id}.", path="request_id")
    call, requests = matches[0].id, open_requests(steps)
    form = None if data is None else matches[0].form
    cleaned = form_data.clean(form, matches[0].initial, data or {}) if form else {}
    control.check_payload(answer := _new_answer(approved, by, comment, cleaned))
    keys = conf.get().encryption_keys
    request = envelope.decode(decrypt_step(REQUEST + call, requests[call].value, keys))
    value = envelope.encode({**request, "value": answer})
    if is_encrypted(job.input):
        value = encrypt_step(ANSWER + call, value, keys)
    # A job that an earlier release parked awaits only one of its concurrent requests. A running job gets them all.
    names = dict.fromkeys([call, job.await_name] if job.state == "awaiting" else requests)
    write, storage = Answer(job_id, call, value), storage_for_client().storage
    if storage.capabilities.transactional_enqueue:
        write.run(storage.pinned_to([job]), conf.clock().now())
    else:
        control.submit(write, lambda _: None)
    for name in (name for name in requests if name in names):
        control.signal(job_scope(job_id), name, WAKE_UP)


def _explain_not_pending(job: Job, steps: Sequence[Step], request_id: str | None) -> str:
    """Return the end of the message that says why a request, by default the last, cannot be answered."""
    if job.input == ERASED:
        return f": it is {job.state} and its payload was erased"
    records = {record.name: record for record in steps}
    calls = [name.removeprefix(REQUEST) for name in records if name.startswith(REQUEST)]
    if not calls:
        return f": it has not asked for one, and its state is {format_state(job.state)}"
    call = calls[-1] if request_id is None else request_id
    if call not in calls:
        return f" {call!r}. Its latest request is {calls[-1]!r}"
    if answer := records.get(ANSWER + call):
        return f": {call!r} {describe_answer(answer.value)}"
    if is_terminal(job.state):
        return f": it finished ({job.state}) before {call!r} was answered"
    if call in open_requests(steps):
        return f": {call!r} timed out at {read_value(records[REQUEST + call])['until']}"
    return f": it stopped waiting for {call!r}"


apending = make_async(pending)
aapprove = make_async(approve)
areject = make_async(reject)
