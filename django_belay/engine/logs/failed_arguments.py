"""Add a short, masked form of a failed step's arguments to its job's log.

Only plain data is shown. Any other object appears as its class, because its ``repr()`` could run a query.
"""

import inspect
from asyncio import CancelledError
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import islice
from pathlib import Path
from typing import Any, Final, TypeAlias
from uuid import UUID

from django_belay.contract.json_value import DICT_TYPES
from django_belay.engine.run import Run
from django_belay.exceptions import Fail, Timeout
from django_belay.inputs.signatures import read_signature
from django_belay.records.job_log import LogMessage
from django_belay.records.stable_sets import StableFrozenSet, StableSet
from django_belay.utils.boundary import Real
from django_belay.utils.masking import MASK, clean_text, is_secret_name, mask_and_truncate
from django_belay.utils.models import is_model

#: A step's function, its positional and keyword arguments, and the names in ``ignore_args``.
Invocation: TypeAlias = tuple[Callable[..., Any], Sequence[Any], Mapping[str, Any], Collection[str]]
IsSensitive: TypeAlias = Callable[[Callable[..., Any], str], bool]

MAX_BYTES: Final = 1_000
MAX_VALUE_BYTES: Final = 80
MAX_ITEMS: Final = 5
MAX_DEPTH: Final = 2
_SCALARS: Final = (
    type(None),
    bool,
    float,
    Decimal,
    UUID,
    Real.date,
    Real.datetime,
    time,
    timedelta,
    type(Path()),
)


def log_failure(
    run: Run, step: str, error: BaseException, invocation: Invocation, is_sensitive: IsSensitive
) -> None:
    """Log the arguments of a step that has any, unless the exception only suspends or stops the job."""
    kind = Timeout if isinstance(error, CancelledError) and run.pending is Timeout else type(error)
    if run.log is None or not issubclass(kind, Exception | Fail | Timeout):
        return
    with suppress(Exception):  # Another thread may be changing an argument.
        arguments = describe_arguments(invocation, is_sensitive)
        if arguments:
            text = clean_text(f"The step raised {kind.__name__}. Arguments: {arguments}", max_bytes=MAX_BYTES)
            run.log.add(run, LogMessage("ERROR", "django_belay", clean_text(step, max_bytes=MAX_BYTES), text))


def describe_arguments(invocation: Invocation, is_sensitive: IsSensitive = lambda *_: False) -> str:
    """Return text such as ``order=<shop.Order 7>, token=***``."""
    function, args, kwargs, ignored = invocation
    parts = []
    try:
        kwargs = read_signature(function).bind(*args, **kwargs).arguments
    except TypeError, ValueError:  # Without their names, any of the positional arguments may be a secret.
        parts = [f"<{type(value).__name__}>" for value in args]
    for name, value in kwargs.items():
        is_hidden = name in ignored or is_sensitive(function, name)
        parts.append(f"{name}={MASK if is_hidden else _describe_named(name, value, 0)}")
    return ", ".join(parts)


def _describe_named(name: Any, value: object, depth: int) -> str:
    return MASK if _is_secret(name) else _describe(value, depth)


def _is_secret(name: Any) -> bool:
    return issubclass(type(name), str) and is_secret_name(name[:MAX_BYTES])


def _describe(value: Any, depth: int) -> str:
    cls = type(value)  # isinstance() would evaluate a lazy object.
    if cls is str:
        masked = mask_and_truncate(value, max_bytes=MAX_BYTES)
        return repr(clean_text(masked, max_bytes=MAX_VALUE_BYTES))
    if cls in _SCALARS or (cls is int and value.bit_length() <= 128):
        return clean_text(str(value), max_bytes=MAX_VALUE_BYTES)
    if issubclass(cls, Enum):
        return f"{cls.__name__}.{value.name}"
    if is_model(value):
        label, key = cls._meta.label, cls._meta.pk.attname
        return f"<{label} {_describe_named(f'{label}.{key}', vars(value).get(key), MAX_DEPTH)}>"
    contents = _describe_container(value, depth + 1) if depth < MAX_DEPTH else None
    return contents or f"<{cls.__name__}>"


def _describe_container(value: Any, depth: int) -> str | None:
    cls = type(value)
    if cls in DICT_TYPES:
        pairs = (f"{_describe(key, MAX_DEPTH)}: {_describe_named(key, value[key], depth)}" for key in value)
        return f"{{{_join(pairs)}}}"
    if cls in (list, tuple) and len(value) == 2 and _is_secret(value[0]):  # A header, for example.
        return f"[{_describe(value[0], depth)}, {MASK}]"
    if cls in (list, tuple, set, frozenset, StableSet, StableFrozenSet):
        return f"[{_join(_describe(item, depth) for item in value)}]"
    if is_dataclass(cls):
        names = (field.name for field in fields(cls) if field.repr)
        pairs = (f"{name}={_describe_named(name, _read_field(value, name), depth)}" for name in names)
        return f"{cls.__name__}({_join(pairs)})"
    return None


def _read_field(instance: object, name: str) -> object:
    """Return an attribute or a slot, without calling a property."""
    value = inspect.getattr_static(instance, name, None)
    return getattr(instance, name, None) if inspect.ismemberdescriptor(value) else value


def _join(parts: Iterable[str]) -> str:
    first = list(islice(parts, MAX_ITEMS + 1))
    return ", ".join(first if len(first) <= MAX_ITEMS else [*first[:MAX_ITEMS], "…"])
