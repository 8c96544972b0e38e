"""Checks that the project's handlers and callable options accept the arguments that they will get."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django.core import checks

from django_belay.engine.enqueueing.placeholders import find_placeholders, list_parameters
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.inputs.signatures import read_signature
from django_belay.registry import Debounce, JobDefinition, Registry, Serial, Unique, get_key, select_arguments

_KEY_OPTIONS = ("unique", "debounce", "serial", "partition_key")


def check_call(label: str, function: Any, /, *args: str, **kwargs: None) -> Iterator[checks.CheckMessage]:
    """Report a function that cannot be called with these arguments. It gets only the keywords that it has."""
    if not callable(function) or hasattr(function, "__wrapped__"):  # A decorator may supply arguments.
        return
    try:
        with suppress(ValueError):  # A built-in, such as str.format(), has no signature.
            signature = read_signature(function)
            signature.bind(*args, **dict.fromkeys(kwargs.keys() & signature.parameters.keys()))
    except TypeError as error:
        yield checks.Error(
            f"{label} cannot be called: {error}.",
            hint=f"It receives {'by name any of ' if kwargs else ''}({', '.join([*args, *kwargs])}).",
            id="belay.E041",
        )


def check_options(job: JobDefinition) -> Iterator[checks.CheckMessage]:
    """Report a job's ``backoff`` and keys."""
    options, parameters = job.options, job.codec.call_signature.parameters
    yield from check_call(f"The backoff of job {job.kind!r}", options.backoff, "attempt")
    for name in _KEY_OPTIONS:
        option = getattr(options, name)
        key = get_key(option.key if isinstance(option, Unique | Debounce | Serial) else option)
        if isinstance(key, str):
            yield from _check_constant_key(job, name, key)
        if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in parameters.values()):
            arguments = dict.fromkeys([*job.codec.parameters, *parameters])
            yield from check_call(f"The {name} function of job {job.kind!r}", key, **arguments)


def _check_constant_key(job: JobDefinition, option: str, key: str) -> Iterator[checks.CheckMessage]:
    """Report a key that names a parameter, by itself or in a placeholder. A key is never filled in."""
    parameters = list_parameters(job)
    is_bare = key in parameters
    names = [key] if is_bare else list(dict.fromkeys(find_placeholders(key, parameters).values()))
    if names:
        example = key if "{" in key else _suggest_key(job, option, names)
        yield checks.Error(
            f"The key {key!r} in the {option} option of job {job.kind!r} is a constant, so all calls share it, "
            f"whatever their {' and '.join(names)}.",
            hint=f"To make the key depend on the arguments, use a function: lambda {', '.join(names)}: f{example!r}."
            + (" If all calls should share the key, silence this check." if is_bare else ""),
            id="belay.E043",
        )


def _suggest_key(job: JobDefinition, option: str, names: list[str]) -> str:
    """Return the text of an f-string. Keys are shared across kinds, so unique and debounce keys get the kind."""
    prefix = job.kind if option in ("unique", "debounce") else ":".join(names)
    return ":".join([prefix, *(f"{{{name}}}" for name in names)])


def check_handler_keys(registry: Registry) -> Iterator[checks.CheckMessage]:
    """Report each ``on_failure`` job that has an option which could drop it, and which therefore doesn't apply."""
    kinds = filter(None, (job.options.on_failure for job in registry))
    for handler in dict.fromkeys(filter(None, map(registry.find, kinds))):
        if handler.options.unique or handler.options.debounce:
            option = "unique" if handler.options.unique else "debounce"
            yield checks.Warning(
                f"The {option} option of job {handler.kind!r} is ignored when it is enqueued as an on_failure "
                "handler, so it runs once for every failure.",
                hint=f"Set on_failure to a job without {option}. That job can enqueue this one.",
                id="belay.W050",
            )


def check_failure_handler(job: JobDefinition, handler: JobDefinition) -> Iterator[checks.CheckMessage]:
    """Report an ``on_failure`` job that needs other arguments than it gets."""
    arguments = select_arguments(handler, {"job_id": 1, "kind": job.kind, "error": "lease_expired"})
    try:
        with suppress(ConfigurationError):  # The handler's own check reports its annotations.
            handler.codec.decode(handler.codec.wrap_arguments(arguments))
        handler.codec.call_signature.bind(**arguments)
    except (InvalidInput, TypeError) as error:
        yield checks.Error(
            f"The on_failure handler {handler.kind!r} of job {job.kind!r} cannot be called: {error}",
            hint="A handler receives only job_id (int), kind (str) and error (str). "
            "The failed job's arguments are in get_job(job_id).job.input.",
            id="belay.E040",
        )
