"""What pages and reports hide: from everyone, a job's sensitive arguments, and from viewers, what payloads reveal.

An argument is *sensitive* if ``@sensitive_variables`` on the job's function names it. If a module has failed to import,
so is every argument of an unknown kind, because its marks can't be read. The results here are only for display.
Never store one, or use it as the initial value of a form.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

from django_belay._compat.sensitive_variables import has_marks, is_marked, is_sensitive
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import JSON
from django_belay.contract.names import parse_job_scope, parse_workflow_scope
from django_belay.contract.outcome import MISMATCH_SCOPE
from django_belay.inputs.signatures import read_signature
from django_belay.records.erasure import ERASED
from django_belay.records.reserved import CLEANUP
from django_belay.registry import JobDefinition, registry
from django_belay.utils.masking import MASK

#: The columns that a project makes from a job's arguments. The first also holds the digest of a debounce key.
KEYS: Final = ("unique_key", "partition_key", "await_scope")

#: How the engine's differences and warnings name the class of an exception.
_EXCEPTION: Final = re.compile(r"\b(raised|child job failed with) (?!an? |it\b)[\w<>]+(?:\.[\w<>]+)*")


def is_sensitive_argument(definition: JobDefinition, name: str) -> bool:
    """Return whether a job's function marks an argument, or the ``**kwargs`` or chunk that it is passed in."""
    function = _get_function(definition)
    if is_marked(function, name):
        return True
    if definition.options.chunk:
        return any(is_marked(function, one) for one in read_signature(function).parameters)
    parameters = definition.codec.call_signature.parameters
    rest = (one.name for one in parameters.values() if one.kind is one.VAR_KEYWORD)
    return name not in parameters and any(is_marked(function, one) for one in rest)


def _get_function(definition: JobDefinition) -> Callable[..., Any]:
    task = getattr(definition.function, "task", None)
    return definition.function if task is None else task.func


def is_sensitive_in_step(kind: str, function: Callable[..., Any], name: str) -> bool:
    """Return whether a step, a caller or the job marks a name. An undo runs without its job's function as a caller."""
    definition = registry.find(kind.removeprefix(CLEANUP))
    return is_sensitive(function, name) or (
        definition is not None and is_sensitive_argument(definition, name)
    )


def has_sensitive_argument(kind: str) -> bool:
    definition = registry.find(kind)
    if definition is None:
        return registry.is_incomplete
    if not has_marks(_get_function(definition)):
        return False
    parameters = definition.codec.call_signature.parameters.values()
    # Any name that is marked can be passed in **kwargs.
    return any(
        one.kind is one.VAR_KEYWORD or is_sensitive_argument(definition, one.name) for one in parameters
    )


def list_shown_paths(definition: JobDefinition) -> Iterator[tuple[str, ...]]:
    """Yield where an input has the named parameters that ``mask_input()`` leaves as they are."""
    is_task = hasattr(definition.function, "task")
    for index, one in enumerate(definition.codec.call_signature.parameters.values()):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) or is_sensitive_argument(definition, one.name):
            continue
        yield ("kwargs", one.name) if is_task else (one.name,)
        if is_task and one.kind is not one.KEYWORD_ONLY:
            yield "args", str(index)


def mask_input(kind: str, input: JSON) -> JSON:
    """Return a job's input with ``MASK`` in place of each sensitive argument."""
    definition = registry.find(kind)
    if not isinstance(input, dict) or is_encrypted(input) or input == ERASED:
        return input
    if definition is None:
        return dict.fromkeys(input, MASK) if registry.is_incomplete else input
    masked = _mask_named(definition, input)
    if not (hasattr(definition.function, "task") and has_sensitive_argument(kind)):
        return masked
    # A task's input has its args and kwargs. Those of a Celery message are text, which is masked as a whole.
    parts = {"args": _mask_positional(definition, input.get("args")), "message": MASK}
    kwargs = input.get("kwargs")
    parts["kwargs"] = _mask_named(definition, kwargs) if isinstance(kwargs, dict) else MASK
    return {name: parts.get(name, value) for name, value in masked.items()}


def _mask_named(definition: JobDefinition, arguments: dict[str, JSON]) -> dict[str, JSON]:
    return {
        name: MASK if is_sensitive_argument(definition, name) else value for name, value in arguments.items()
    }


def _mask_positional(definition: JobDefinition, args: JSON) -> JSON:
    if not isinstance(args, list):
        return MASK
    masked: list[JSON] = []
    for parameter in definition.codec.call_signature.parameters.values():
        if parameter.kind in (parameter.KEYWORD_ONLY, parameter.VAR_KEYWORD):
            break
        values = args[len(masked) : None if parameter.kind is parameter.VAR_POSITIONAL else len(masked) + 1]
        masked += [MASK] * len(values) if is_sensitive_argument(definition, parameter.name) else values
    return masked + [MASK] * (len(args) - len(masked))


def mask_keys(job: Any, *, with_payloads: bool) -> dict[str, str | None]:
    """Return the ``KEYS`` of a row or a model instance, masked if any of the job's arguments is hidden."""
    keys = {name: getattr(job, name) for name in KEYS}
    if with_payloads and not has_sensitive_argument(job.kind):
        return keys
    masked = {name: value and MASK for name, value in keys.items()}
    return masked | {"await_scope": job.await_scope} if is_public_scope(job.await_scope or "") else masked


def is_payload_lookup(lookup: str, value: str, *, columns: tuple[str, ...]) -> bool:
    """Return whether a field lookup tests a key or one of the columns. The overview's link to frozen jobs doesn't."""
    is_public = lookup == "await_scope" and is_public_scope(value)
    return lookup.partition("__")[0] in (*columns, *KEYS) and not is_public


def is_public_scope(scope: str) -> bool:
    """Return whether a scope only names a job, a workflow or a group of frozen jobs."""
    return scope.startswith(MISMATCH_SCOPE) or bool(parse_job_scope(scope) or parse_workflow_scope(scope))


def mask_exceptions(text: str, *, with_payloads: bool) -> str:
    """Remove the classes of exceptions from a difference, a warning or a problem, unless payloads may be read."""
    return text if with_payloads else _EXCEPTION.sub(r"\1 an error", text)
