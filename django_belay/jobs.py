"""Internal. The ``@job`` decorator and the object that it returns."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import sys
import typing
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeVar, Unpack, overload

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_belay import conf
from django_belay._api.async_wrappers import make_async_method
from django_belay._api.boundary import find_running_job
from django_belay._api.enqueue import JobBuilder, check_mapping, insert_many
from django_belay._api.messages import Receipt, send_message
from django_belay._api.options import (
    HINTS,
    OF_THE_CODE,
    OF_THE_ROW,
    DecoratorOptions,
    RowOptions,
    merge_options,
)
from django_belay.contract.job import JSON
from django_belay.contract.pydantic_models import is_model
from django_belay.contract.validation import check_name
from django_belay.db import CallersTransaction
from django_belay.deferred import Deferred
from django_belay.engine.enqueueing.refusals import check_new_keys
from django_belay.exceptions import ConfigurationError
from django_belay.handles import EnqueueReport, JobHandle
from django_belay.inputs import InputCodec, ModelInputCodec
from django_belay.inputs.signatures import read_signature, resolve_annotation
from django_belay.records.key_conflicts import without_caller
from django_belay.records.reserved import SUCCESSION_KEY
from django_belay.registry import Chunk, JobDefinition, JobOptions, registry
from django_belay.utils.log import get_logger

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

#: A job receives its context if its first parameter has this name.
CONTEXT = "ctx"

#: The methods of other task queues and their equivalents, for AttributeError hints.
_EQUIVALENT_METHODS = {
    "delay": "enqueue(…)",
    "defer": "enqueue(…)",
    "apply_async": "using(queue=…, run_after=…).enqueue(…)",
}


class JobFunction(Generic[P, R_co]):
    """A function decorated with ``@job``.

    Use ``enqueue()`` to run it in a worker. Calling it directly runs it as a plain function, and you must
    then pass ``ctx`` yourself if it takes one.

    Attributes:
        definition: The function's entry in the job registry.
        options: The options that ``enqueue()`` applies.
    """

    def __init__(self, definition: JobDefinition, options: JobOptions | None = None) -> None:
        self.definition = definition
        self.options = options if options is not None else definition.options
        functools.update_wrapper(self, definition.function)
        self._last_builder: JobBuilder | None = None

    @property
    def kind(self) -> str:
        """The name that identifies this function in stored jobs. Keep it stable across deployments."""
        return self.definition.kind

    def __call__(self, *args: Any, **kwargs: Any) -> R_co:
        try:
            return self.definition.function(*args, **kwargs)  # type: ignore[no-any-return]
        except TypeError as error:
            if self.definition.codec.takes_context and not self._accepts(args, kwargs):
                error.add_note(
                    f"{self.kind} expects a context from a worker as its first argument. Call "
                    f"{self.definition.function.__name__}.enqueue() instead. "
                    "In tests, run the enqueued job with django_belay.testing.drain()."
                )
            raise

    def _accepts(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        try:
            read_signature(self.definition.function).bind(*args, **kwargs)
        except TypeError:
            return False
        return True

    def __set_name__(self, owner: type, name: str) -> None:
        """Refuse a function of a class's body if nothing would reject an argument that took the place of ``self``."""
        function = self.definition.function
        if function.__qualname__ != f"{owner.__qualname__}.{name}" or isinstance(function, staticmethod):
            return
        first = next(iter(read_signature(function).parameters.values()), None)
        if first is None or first.kind is not first.POSITIONAL_OR_KEYWORD or self.definition.takes_context:
            return
        if first.annotation in (first.empty, Any, object):
            raise _refuse_method(function)

    def __repr__(self) -> str:
        return f"<job {self.kind}>"

    if not TYPE_CHECKING:  # Otherwise type checkers would accept any attribute.

        def __getattr__(self, name: str) -> Any:
            hint = f" Use {_EQUIVALENT_METHODS[name]} instead." if name in _EQUIVALENT_METHODS else ""
            raise AttributeError(f"Job functions have no attribute {name!r}.{hint}", name=name, obj=self)

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[str, JobOptions | None]]:
        changed = self.options is not self.definition.options
        return _restore, (self.kind, self.options if changed else None)

    def using(self, **options: Unpack[RowOptions]) -> JobFunction[P, R_co]:
        """Return a copy of this job function that enqueues with different options. ``meta`` is merged by key.

        Args:
            **options: ``queue``, ``priority``, ``max_attempts``, ``unique``, ``debounce``, ``serial``,
                ``budget``, ``meta``, ``partition_key``, ``run_after``, ``deadline`` or ``encrypted``, as described
                for ``@job``.

        Raises:
            ConfigurationError: An option is unknown or invalid, or can only be set in ``@job``.
        """
        merged = merge_options(self.options, options, where=f"{self.kind}.using()", allowed=OF_THE_ROW)
        return JobFunction(self.definition, merged)

    @overload
    def enqueue(
        self: JobFunction[P, Coroutine[Any, Any, R]], *args: P.args, **kwargs: P.kwargs
    ) -> JobHandle[R]: ...
    @overload
    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R_co]: ...
    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> JobHandle:
        """Enqueue a job with the given arguments and return its handle.

        Inside a transaction, workers see the job only after the commit, and a rollback discards it.

        Raises:
            InvalidInput: An argument is missing, unexpected, of the wrong type, or cannot be stored.
            PayloadTooLarge: The input exceeds ``MAX_INPUT_BYTES``.
            KeyConflict: A job of another kind holds the unique key.
        """
        now = conf.clock().now()
        return JobHandle.of_insertion(insert_many([self._builder(now).make(args, kwargs)], now))

    def enqueue_many(self, inputs: Iterable[Mapping[str, Any]]) -> EnqueueReport:
        """Enqueue one job for each dictionary of keyword arguments, and report their IDs and duplicates.

        Any number of inputs is accepted. Either all of them are enqueued or none is, except that the journal
        writes a call above 16 MiB in parts. Transactions and exceptions are the same as for ``enqueue()``,
        and error messages include the index of the input.
        """
        now = conf.clock().now()
        return EnqueueReport(insert_many(self._builder(now).make_all(inputs), now))

    @overload
    def enqueue_on_commit(
        self: JobFunction[P, Coroutine[Any, Any, R]], *args: P.args, **kwargs: P.kwargs
    ) -> Deferred[JobHandle[R]]: ...
    @overload
    def enqueue_on_commit(self, *args: P.args, **kwargs: P.kwargs) -> Deferred[JobHandle[R_co]]: ...
    def enqueue_on_commit(self, *args: P.args, **kwargs: P.kwargs) -> Deferred[JobHandle]:
        """Validate the arguments now and enqueue the job when the current transaction commits.

        Use this only if the transaction is on a different database from the jobs, because the job is lost if
        the process dies between the commit and the insert. Outside a transaction, the job is enqueued
        immediately. Call ``get()`` on the result for the job's handle.

        If several databases have a transaction open, this waits only for ``default`` and logs a warning.
        """
        now = conf.clock().now()
        jobs = without_caller([self._builder(now).make(args, kwargs)])
        if find_running_job() is None:  # A job may be repeating a recorded enqueue.
            check_new_keys(jobs, conf.get())

        def insert() -> JobHandle:
            return JobHandle.of_insertion(insert_many(jobs, now))

        return Deferred.until_commit(
            insert,
            using=_transaction_alias(self.kind),
            description=f"enqueueing {self.kind}",
            starts_work=True,
        )

    def send(
        self, payload: JSON = None, *, key: str | None = None, input: Mapping[str, Any] | None = None
    ) -> Receipt:
        """Send a message to the job that has this function's unique key, and start one if there is none.

        ``input`` holds the keyword arguments of a new job. Otherwise the same as ``client.send()``.

        Raises:
            ConfigurationError: The job has no unique key, or one that it keeps after finishing.
        """
        has_key = self.options.unique is not None
        job = self._builder(conf.clock().now()).make((), check_mapping(input or {})) if has_key else None
        if job is None or job.unique_mode != "incomplete":
            raise ConfigurationError(
                f"{self.kind}.send() needs a unique key that is released when the job finishes, as in "
                'using(unique="chat:7").send(…). To start a job without a message, use enqueue().'
            )
        # A message is for the key's holder, so it replaces no job.
        job.meta = {name: value for name, value in job.meta.items() if name != SUCCESSION_KEY}
        return send_message(job, payload, key)

    asend = make_async_method(send)

    @overload
    async def aenqueue(
        self: JobFunction[P, Coroutine[Any, Any, R]], *args: P.args, **kwargs: P.kwargs
    ) -> JobHandle[R]: ...
    @overload
    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R_co]: ...
    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> JobHandle:
        """Async variant of ``enqueue()``."""
        return await sync_to_async(self.enqueue)(*args, **kwargs)

    aenqueue_many = make_async_method(enqueue_many)

    @overload
    async def aenqueue_on_commit(
        self: JobFunction[P, Coroutine[Any, Any, R]], *args: P.args, **kwargs: P.kwargs
    ) -> Deferred[JobHandle[R]]: ...
    @overload
    async def aenqueue_on_commit(self, *args: P.args, **kwargs: P.kwargs) -> Deferred[JobHandle[R_co]]: ...
    async def aenqueue_on_commit(self, *args: P.args, **kwargs: P.kwargs) -> Deferred[JobHandle]:
        """Async variant of ``enqueue_on_commit()``."""
        return await sync_to_async(self.enqueue_on_commit)(*args, **kwargs)

    def _builder(self, now: datetime) -> JobBuilder:
        builder = self._last_builder
        if builder is None or not builder.is_current(self.definition, self.options):
            check_not_class_method(self.definition.function)
            builder = JobBuilder(self.definition, self.options, now)
            self._last_builder = builder if builder.is_current(self.definition, self.options) else None
        return builder


class _TakesContext(Protocol[P, R_co]):
    """A function whose first parameter is named ``ctx``, whatever its annotation. Used only for type checking."""

    def __call__(self, ctx: Any, *args: P.args, **kwargs: P.kwargs) -> R_co: ...


# The overload with a context comes first, so that it is removed from the signature of enqueue().
@overload
def job[**P, R](function: _TakesContext[P, R], /) -> JobFunction[P, R]: ...
@overload
def job[**P, R](function: Callable[P, R], /) -> JobFunction[P, R]: ...
# A chunk function's signature does not describe the arguments of a single job.
@overload
def job(
    *, chunk: Chunk, **options: Unpack[DecoratorOptions]
) -> Callable[[Callable[..., R]], JobFunction[..., R]]: ...
@overload
def job(*, chunk: None = None, **options: Unpack[DecoratorOptions]) -> _Decorator: ...
def job(function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
    """Register a module-level function or a static method, sync or async, as a job and return a ``JobFunction``.

    Use it as ``@job`` or with options, as in ``@job(queue="mail", max_attempts=5)``. Arguments are stored as
    JSON and converted back to their annotated types. If the first parameter is named ``ctx``, it receives
    the job's context. A duration is a number of seconds, a ``timedelta`` or text such as ``"5m"``. The options are:

    - ``kind``: The name stored with each job. Defaults to ``<app label>.<function name>``.
    - ``aliases``: Former kinds whose jobs this function also runs.
    - ``queue``: The name of the queue. Defaults to ``"default"``.
    - ``priority``: An integer. Lower values run first. Defaults to 0.
    - ``max_attempts``: The number of attempts before the job fails. Defaults to ``MAX_ATTEMPTS``.
    - ``retry_for``: How long exceptions are retried, counted from the first. A finished step or a wait restarts the
      period. Only crashes and mismatches then count against ``max_attempts``.
    - ``backoff``: The retry delays, as a list of durations or as a function of the attempt number, which
      starts at 1. Defaults to ``BACKOFF``.
    - ``retry_on``: The exception classes that cause a retry. By default, all do.
    - ``give_up_on``: The exception classes that fail the job immediately, and so run its compensations.
    - ``timeout``: The time limit of each attempt, as a duration.
    - ``expires``: Cancel the job if it has not started this long after it became due.
      Ignored for workflow members that have dependencies.
    - ``retention``: How long the job is kept once it has finished. A dictionary gives a period, or ``None`` for no
      limit, for any of ``"succeeded"``, ``"failed"`` and ``"cancelled"``. Defaults to ``RETENTION``.
    - ``wait_in_place``: How long the job may stay in memory during each wait before it parks.
      Code outside steps does not run again after a wait that ends sooner.
    - ``unique``: ``True`` to deduplicate by kind and arguments, a key, a callable that computes a key
      from the arguments, or a ``Unique``. If several kinds have the key on purpose, wrap it in ``Shared``.
    - ``debounce``: Collapse calls with the same arguments into one job, which starts this long after
      the last call. A call after the start causes one more run. A ``Debounce`` sets a key and a maximum delay.
    - ``serial``: Run the jobs with the same key one at a time, in order. The key is given as for ``unique``.
    - ``budget``: A ``Budget`` that limits the cost of the job's steps.
    - ``meta``: A JSON-serializable dictionary to store with the job.
    - ``partition_key``: A string to store with the job, or a callable that computes one from the arguments.
    - ``run_after``: The earliest start, as an aware ``datetime`` or as a duration from enqueueing.
    - ``deadline``: When the job must have finished, as an aware ``datetime`` or as a duration from when it is first
      due. After that, it is cancelled with its descendants, and its undos and its ``on_failure`` job run.
    - ``chunk``: A ``Chunk``, to process several jobs in one call.
    - ``isolation``: ``"thread"`` (the default), or ``"process"`` or an ``Isolation`` to run each attempt in
      a separate process.
    - ``encrypted``: Whether to encrypt the job's stored data with ``ENCRYPTION_KEYS``. A child job inherits it.
    - ``on_failure``: A job function or kind to enqueue when the job fails permanently. It receives
      ``job_id``, ``kind`` and ``error`` if it has parameters with those names.
    - ``freeze_on_error``: Whether an unexpected error freezes a job that has work to undo. With ``False``, the job
      fails and its compensations run. Defaults to ``True``.

    Raises:
        ConfigurationError: An option is unknown or invalid, or another function already uses the kind.
    """
    if function is not None:
        return _define(function, options)
    return functools.partial(_define, options=options)


class _Decorator(Protocol):
    """The return type of ``job(**options)``. Used only for type checking."""

    @overload
    def __call__(self, function: _TakesContext[P, R], /) -> JobFunction[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> JobFunction[P, R]: ...


def _define(function: Callable[..., Any], options: Mapping[str, Any]) -> JobFunction[..., Any]:
    if not inspect.isroutine(function):
        raise ConfigurationError(f"@job must decorate a function, got {function!r:.60}.")
    if isinstance(function, classmethod):
        raise _refuse_method(function)
    overrides = dict(options)
    kind = overrides.pop("kind", None)
    aliases = _check_aliases(overrides.pop("aliases", ()))
    where = f"@job on {function.__module__}.{function.__qualname__}"
    merged = merge_options(JobOptions(), overrides, where=where, allowed=(*OF_THE_ROW, *OF_THE_CODE))
    if merged.chunk is not None and merged.is_isolated:
        raise ConfigurationError(f"{where}: chunk cannot be combined with process isolation.")
    if merged.wait_in_place and (merged.chunk is not None or merged.is_isolated):
        raise ConfigurationError(
            f"{where}: wait_in_place cannot be combined with chunk or process isolation."
        )
    codec, item_type, takes_context = _inspect_inputs(function, merged, where)
    codec.hints = HINTS
    definition = JobDefinition(
        kind=_default_kind(function) if kind is None else check_name(f"{where}: kind", kind),
        function=function,
        codec=codec,
        options=merged,
        aliases=aliases,
        takes_context=takes_context,
        is_async=inspect.iscoroutinefunction(
            function.__func__ if isinstance(function, staticmethod) else function
        ),
        item_type=item_type,
        earlier_object=find_named_object(function),
    )
    registry.register(definition)
    return JobFunction(definition)


def find_named_object(function: Callable[..., Any]) -> object:
    """Return what has a function's name in its module, or ``None``."""
    namespace = getattr(sys.modules.get(function.__module__), "__dict__", {})
    return namespace.get(function.__qualname__)


def check_not_class_method(function: Callable[..., Any]) -> None:
    """Refuse ``@classmethod`` above ``@job``. It hides the job from ``__set_name__()``, so it shows only later."""
    member: object = sys.modules.get(function.__module__)
    for name in function.__qualname__.split("."):
        member = getattr(member, "__dict__", {}).get(name)
    if isinstance(member, classmethod) and isinstance(member.__func__, JobFunction):
        raise _refuse_method(function)


def _refuse_method(function: Any) -> ConfigurationError:
    return ConfigurationError(
        f"@job on {function.__module__}.{function.__qualname__}: a method or a class method cannot be a job, because "
        "enqueue() passes no instance or class. Use a module-level function, or put @staticmethod above @job."
    )


def _inspect_inputs(
    function: Callable[..., Any], options: JobOptions, where: str
) -> tuple[InputCodec, type | None, bool]:
    """Return a function's input codec, the dataclass of its chunk items, and whether it takes the context.

    A chunk function must be synchronous and take ``(ctx, items)`` or ``(items)``.
    If ``items`` is a list of a dataclass or Pydantic model, each job takes that class's fields as arguments.
    Without an annotation, or with a list of dictionaries, a job takes any keyword arguments.
    """
    if options.chunk is None:
        codec = InputCodec.for_function(function, skip_first=CONTEXT)
        return codec, None, codec.takes_context
    if inspect.iscoroutinefunction(function):
        raise ConfigurationError(f"{where}: a chunk function cannot be async.")
    names = list(read_signature(function).parameters)
    takes_context = bool(names) and names[0] == CONTEXT
    if len(names) != 1 + takes_context:
        raise ConfigurationError(
            f"{where}: a chunk function must take (ctx, items) or (items), got ({', '.join(names)}). "
            "Declare the arguments of each job in a dataclass, as in items: list[Page]."
        )
    item_type = _item_type(function, names[-1], where)
    if item_type is None:
        return InputCodec.for_function(_anything), None, takes_context
    if is_model(item_type):
        return ModelInputCodec(item_type), None, takes_context
    codec = InputCodec.for_function(item_type.__init__, skip_first="self")  # type: ignore[misc]
    return codec, item_type, takes_context


def _item_type(function: Callable[..., Any], name: str, where: str) -> type | None:
    parameter = read_signature(function).parameters[name]
    if parameter.annotation is parameter.empty:
        return None
    try:
        annotation = resolve_annotation(function, parameter)
    except (NameError, TypeError) as error:
        raise ConfigurationError(
            f"{where}: the annotation of {name!r} cannot be resolved: {error}. "
            "Define the item class above the function, and import types at module level."
        ) from error
    type_args = typing.get_args(annotation)
    if typing.get_origin(annotation) in (list, Sequence) and len(type_args) == 1:
        if dataclasses.is_dataclass(type_args[0]) and isinstance(type_args[0], type):
            return type_args[0]
        if is_model(type_args[0]) and not type_args[0].__pydantic_root_model__:
            return typing.cast(type, type_args[0])
        if (typing.get_origin(type_args[0]) or type_args[0]) in (dict, Any):
            return None
    elif annotation is list:
        return None
    raise ConfigurationError(
        f"{where}: {name!r} must be a list of a dataclass, of a Pydantic model with named fields, "
        f"or list[dict[str, Any]], got {annotation!r}."
    )


def _anything(**fields: Any) -> None:
    """Provide the signature for chunk jobs that accept any keyword arguments."""


def _check_aliases(value: object) -> tuple[str, ...]:
    names = (value,) if isinstance(value, str) else value
    if not isinstance(names, tuple | list):
        raise ConfigurationError(f"@job: aliases must be a list of former kinds, got {value!r:.60}.")
    return tuple(check_name("@job: each alias", name) for name in names)


def _default_kind(function: Callable[..., Any]) -> str:
    """Return ``<app label>.<function name>``. Outside a loaded app, use the package name as the label."""
    module, name = function.__module__, function.__qualname__
    if "<locals>" in name or module == "__main__":
        raise ConfigurationError(
            f"@job on {module}.{name}: a nested function or a function in a script has no stable name. "
            'Set its kind explicitly, for example @job(kind="shop.send_receipt").'
        )
    config = apps.get_containing_app_config(module) if apps.apps_ready else None
    return f"{config.label if config is not None else _package_name(module)}.{name}"


def _package_name(module: str) -> str:
    parts = module.split(".")
    if "jobs" in parts[1:]:
        parts = parts[: parts.index("jobs", 1)]
    return parts[-1]


def _transaction_alias(kind: str) -> str:
    """Return the alias of the only database with an open transaction, or else the default alias."""
    aliases = [db.alias for db in connections.all(initialized_only=True) if _in_transaction(db)]
    if len(aliases) > 1:  # Waiting for all of them would lose the job whenever an unrelated one rolls back.
        _warn_of_several_transactions(kind, ", ".join(map(repr, aliases)))
    return aliases[0] if len(aliases) == 1 else DEFAULT_DB_ALIAS


@functools.cache  # Under ATOMIC_REQUESTS, every request would repeat it.
def _warn_of_several_transactions(kind: str, aliases: str) -> None:
    get_logger("django_belay.client").warning(
        "enqueue_on_commit() of %s was called with transactions open on the databases %s. It waits only for "
        "'default', so the job is enqueued even if another one rolls back. To choose the database, call "
        "transaction.on_commit(partial(job.enqueue, ...), using=...) instead.",
        kind,
        aliases,
    )


def _in_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Check for a transaction without connecting. The database may be unavailable or blocked in a test."""
    is_used = connection.in_atomic_block or connection.connection is not None
    return is_used and CallersTransaction(connection.alias).is_in_callers_transaction()


def _restore(kind: str, options: JobOptions | None) -> JobFunction[..., Any]:
    return JobFunction(registry.get(kind), options)
