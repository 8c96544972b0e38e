"""Producer and consumer spans that follow OpenTelemetry's messaging conventions.

Requires the `opentelemetry` extra.

```python
BELAY = {
    "META": ["django_belay.contrib.opentelemetry.carry"],
    "MIDDLEWARE": ["django_belay.contrib.opentelemetry.trace"],
}
```
"""

from asyncio import CancelledError
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from inspect import isawaitable
from typing import Any, Final

from opentelemetry import baggage
from opentelemetry.context import Context, attach, detach, get_current
from opentelemetry.propagate import extract, inject
from opentelemetry.trace import Link, Span, SpanKind, StatusCode, get_current_span, get_tracer, use_span

from django_belay import __version__
from django_belay._api.boundary import running
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.engine.contexts.chunk_context import ChunkContext
from django_belay.engine.contexts.sync_context import CallNext, JobContext, get_job_run
from django_belay.engine.enqueueing.rows import PendingInsert
from django_belay.exceptions import Cancel, Interrupt, LeaseLost, Park, Shutdown, Snooze
from django_belay.records.run_rules import BAGGAGE

_NOT_ERRORS: Final = (Park, Snooze, Cancel, Shutdown, LeaseLost)

_tracer = get_tracer("django_belay", __version__)


def carry() -> dict[str, str]:
    """Return the current trace context and baggage, to be stored in a new job's `meta`.

    Add this function to `BELAY["META"]`. Doing so also creates a producer span when jobs are enqueued.
    """
    carrier: dict[str, str] = {}
    inject(carrier)
    return carrier


@contextmanager
def _send(outgoing: PendingInsert) -> Iterator[None]:
    """Wrap an insert in a producer span, and store that span's context in the rows.

    A row that carries a context other than the current one keeps it, and the span links to it.
    """
    jobs = outgoing.jobs
    metas = {id(job.meta): job.meta for job in jobs}  # the rows of a bulk insert share one dictionary
    current = get_current_span().get_span_context()
    links = [
        link for link in _links(map(_extract, metas.values())) if link.context.span_id != current.span_id
    ]
    before = carry()
    with _start_span("send", SpanKind.PRODUCER, jobs, links=links) as span, _activate(span, jobs):
        changed = {name: value for name, value in carry().items() if value != before.get(name)}
        for key, meta in metas.items():
            if all(meta.get(name) == before.get(name) for name in changed):
                metas[key] = {**meta, **changed}
        if changed:
            outgoing.jobs = [replace(job, meta=metas[id(job.meta)]) for job in jobs]
        yield
        if len(jobs) == 1:
            job_id = outgoing.inserted[0].job_id
            span.set_attributes({"messaging.message.id": str(job_id), "belay.job_id": job_id})


carry.around_insert = _send  # type: ignore[attr-defined]


def trace(context: JobContext, call_next: CallNext) -> Any:
    """Wrap an attempt, or one call of a chunk job, in a consumer span. Use it in `BELAY["MIDDLEWARE"]`.

    The job gets the baggage with which it was enqueued. A chunk gets the entries that all its jobs have in common.
    """
    job = context.job
    attributes: dict[str, str | int] = {"belay.job_id": job.id, "belay.attempt": job.attempt}
    jobs: Sequence[Job]
    if isinstance(context, ChunkContext):
        jobs = context.jobs
        attributes["messaging.batch.message_count"] = len(jobs)
    else:
        jobs = [job]
        attributes["messaging.message.id"] = str(job.id)
    producers = [_extract(member.meta) for member in jobs]
    links = _links(producers)
    parent = producers[0] if len({link.context.trace_id for link in links}) <= 1 else Context()
    entries = _find_common_baggage(producers)
    parent = _add_baggage(entries, baggage.clear(parent))  # Span processors read it from the parent.
    has_history = not isinstance(context, ChunkContext)
    if entries and has_history and not running.adopt_rule(get_job_run(context), BAGGAGE):
        entries = {}
    with ExitStack() as stack:
        span = stack.enter_context(
            _start_span("process", SpanKind.CONSUMER, jobs, links=links, parent=parent, extra=attributes)
        )
        with _use_baggage(entries), _activate(span, jobs):
            value = call_next(context)
        if isawaitable(value):
            return _await_in_span(span, entries, context, value, stack.pop_all())
        if isinstance(context, ChunkContext):
            _record_failed_items(span, context, value)
        return value


trace.async_capable = True  # type: ignore[attr-defined]


def _find_common_baggage(producers: Sequence[Context]) -> dict[str, object]:
    first, *others = map(baggage.get_all, producers)
    return {name: value for name, value in first.items() if all(other.get(name) == value for other in others)}


def _add_baggage(entries: Mapping[str, object], context: Context) -> Context:
    for name, value in entries.items():
        context = baggage.set_baggage(name, value, context)
    return context


@contextmanager
def _use_baggage(entries: Mapping[str, object]) -> Iterator[None]:
    token = attach(_add_baggage(entries, get_current()))
    try:
        yield
    finally:
        detach(token)


async def _await_in_span(
    span: Span, entries: Mapping[str, object], context: JobContext, value: Awaitable[Any], end_span: ExitStack
) -> Any:
    with end_span, _use_baggage(entries), _activate(span, [context.job], awaited=context):
        return await value


def _cause(error: BaseException, context: JobContext) -> BaseException:
    """Return the interruption, such as a timeout, that cancelled the job's task, or else ``error``."""
    if isinstance(error, CancelledError):
        try:
            get_job_run(context).run.check()
        except Interrupt as reason:
            return reason
    return error


@contextmanager
def _start_span(
    operation: str,
    span_kind: SpanKind,
    jobs: Sequence[Job | NewJob],
    *,
    links: Sequence[Link],
    parent: Context | None = None,
    extra: Mapping[str, str | int] | None = None,
) -> Iterator[Span]:
    name = operation
    attributes: dict[str, str | int] = {
        "messaging.system": "belay",  # the attribute's name in earlier versions of the conventions
        "messaging.system.name": "belay",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        **(extra or {}),
    }
    if len({job.queue for job in jobs}) == 1:
        name = f"{operation} {jobs[0].queue}"
        attributes["messaging.destination.name"] = attributes["belay.queue"] = jobs[0].queue
    if len({job.kind for job in jobs}) == 1:
        attributes["belay.kind"] = jobs[0].kind
    if len(jobs) > 1:
        attributes["messaging.batch.message_count"] = len(jobs)
    span = _tracer.start_span(name, context=parent, kind=span_kind, attributes=attributes, links=links)
    try:
        yield span
    finally:
        span.end()


@contextmanager
def _activate(span: Span, jobs: Sequence[Job | NewJob], awaited: JobContext | None = None) -> Iterator[None]:
    with use_span(span, record_exception=False, set_status_on_exception=False):
        try:
            yield
        except BaseException as error:
            _record_error(span, error if awaited is None else _cause(error, awaited), jobs)
            raise


def _record_failed_items(span: Span, context: ChunkContext, returned: object) -> None:
    try:
        results = context.endings(returned)
    except TypeError as error:
        results = [error]
    for result in results:
        if isinstance(result, BaseException):
            _record_error(span, result, context.jobs)


def _record_error(span: Span, error: BaseException, jobs: Sequence[Job | NewJob]) -> None:
    if BaseExceptionGroup("", [error]).split(_NOT_ERRORS)[1] is None:  # a TaskGroup raises them in groups
        return
    name = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
    span.set_attribute("error.type", name)
    span.set_status(StatusCode.ERROR, name)
    if any(is_encrypted(job.input) for job in jobs):  # the message may quote the input
        span.add_event("exception", {"exception.type": name})
        return
    with suppress(Exception):  # a broken __str__ must not replace the job's error
        span.record_exception(error)
        span.set_status(StatusCode.ERROR, f"{type(error).__name__}: {error}")


def _links(contexts: Iterable[Context]) -> list[Link]:
    spans = (get_current_span(context).get_span_context() for context in contexts)
    return list({(span.trace_id, span.span_id): Link(span) for span in spans if span.is_valid}.values())


def _extract(meta: JSON) -> Context:
    """Read the trace context from a job's ``meta``, in which another SDK may have stored any JSON value."""
    items = meta.items() if isinstance(meta, Mapping) else ()
    return extract({name: value for name, value in items if isinstance(value, str)})
