"""Jobs bound to their arguments, for use as members of workflows and batches."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, TypeAlias, Unpack

from django_belay._api import enqueue
from django_belay._api.options import OF_THE_ROW, RowOptions, merge_options
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import JSON, NewJob
from django_belay.contract.refusals import limit_inputs
from django_belay.contract.validation import check_name
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.signatures import read_signature
from django_belay.jobs import JobFunction
from django_belay.registry import JobOptions, registry


@dataclass(frozen=True, slots=True)
class Call:
    """A job function and its arguments, as returned by ``call()``."""

    job: JobFunction[..., Any]
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)

    @property
    def options(self) -> JobOptions:
        """The options of the job function, including those set with ``using()``."""
        return self.job.options

    def with_argument(self, name: str, value: Any) -> Call:
        """Return the call with an extra argument, if the job accepts it and it has no value yet."""
        signature = read_signature(self.job.definition.function)
        positional = list(signature.parameters)[: len(self.args) + self.job.definition.takes_context]
        if name not in signature.parameters or name in positional or name in self.kwargs:
            return self
        return replace(self, kwargs={**self.kwargs, name: value})

    def row(self, now: datetime, *, path: str, copy: bool = True) -> NewJob:
        """Validate the arguments and return the row to insert."""
        builder = enqueue.JobBuilder(self.job.definition, self.job.options, now)
        return builder.make(self.args, self.kwargs, path, copy)


@dataclass(frozen=True, slots=True)
class ForeignCall:
    """A kind with its JSON input and options, as returned by ``call_kind()``."""

    kind: str
    input: Mapping[str, JSON]
    options: JobOptions
    _extra: Mapping[str, JSON] = field(default_factory=dict, repr=False)
    _inherits_unique: bool = field(default=False, repr=False)

    @property
    def child_options(self) -> JobOptions:
        """The options for a child job, which can't have the ``unique`` key of the kind's definition."""
        return replace(self.options, unique=None) if self._inherits_unique else self.options

    def with_argument(self, name: str, value: Any) -> ForeignCall:
        """Return the call with an extra argument, unless the input sets it or is already encrypted."""
        return self if is_encrypted(self.input) else replace(self, _extra={**self._extra, name: value})

    def row(self, now: datetime, *, path: str, copy: bool = True) -> NewJob:
        """Validate the input and return the row to insert."""
        input = {**self._extra, **self.input}
        # The key functions of an unregistered kind receive only the caller's own arguments.
        decode = None if self.kind in registry else lambda _: self.input
        return enqueue.build_foreign_job(self.kind, input, self.options, now, path, decode=decode, copy=copy)


AnyCall: TypeAlias = Call | ForeignCall


def call(job: JobFunction[..., Any], /, *args: Any, **kwargs: Any) -> Call:
    """Bind a job function to its arguments, for use in a workflow or batch.

    Use this for a batch's ``on_complete`` job, or if the job has a parameter named ``deps`` or ``ignore``.
    """
    if not isinstance(job, JobFunction):
        raise ConfigurationError(f"call() requires a function decorated with @job, got {job!r:.80}.")
    return Call(job, args, kwargs)


def call_kind(
    kind: str, input: Mapping[str, JSON] | None = None, **options: Unpack[RowOptions]
) -> ForeignCall:
    """Describe a job that another SDK runs, for use as a child job or in a workflow or batch.

    The options are the same as for ``JobFunction.using()``. Methods that also take inputs, such as
    ``ctx.spawn_many()``, use ``input`` as the defaults for each of them.

    If the kind is registered, its options are the defaults, except ``debounce`` and, for a child job, ``unique``.
    """
    check_name("kind", kind)
    if input is not None:
        enqueue.check_mapping(input)
    definition = registry.find(kind)
    defaults = JobOptions() if definition is None else replace(definition.options, debounce=None)
    merged = merge_options(defaults, options, where=f"call_kind({kind!r})", allowed=OF_THE_ROW)
    return ForeignCall(kind, input or {}, merged, _inherits_unique="unique" not in options)


def foreign_rows(call: ForeignCall, inputs: Iterable[Mapping[str, JSON]], now: datetime) -> Iterator[NewJob]:
    """Yield a row for each input, using the call's own input as the defaults."""
    for index, arguments in enumerate(limit_inputs(inputs)):
        path = f"inputs[{index}]"
        value = {**call.input, **enqueue.check_mapping(arguments, path)}
        yield replace(call, input=value).row(now, path=path)


def as_call(job: object, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> AnyCall:
    """Convert the job and arguments passed to ``add()`` to a call."""
    if isinstance(job, JobFunction):
        return Call(job, args, kwargs)
    if not isinstance(job, Call | ForeignCall):
        raise ConfigurationError(
            f"Expected a function decorated with @job, call() or call_kind(), got {job!r:.80}."
        )
    if args or kwargs:
        raise ConfigurationError("Pass the job's arguments to call() or call_kind(), not to add().")
    return job
