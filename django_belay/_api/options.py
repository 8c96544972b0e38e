"""Validation of the options of ``@job`` and ``.using()``."""

from __future__ import annotations

import math
import reprlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypedDict

from django.utils.functional import Promise

from django_belay._api.timezones import MUST_BE_AWARE, to_aware
from django_belay.contract.json_value import check_json
from django_belay.contract.lazy import is_lazy
from django_belay.contract.money import Budget
from django_belay.contract.state import TERMINAL
from django_belay.contract.validation import MAX_INT4, check_name
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.inputs.containers import copy_value
from django_belay.parsing import hint_for
from django_belay.parsing.durations import EXAMPLES, MAX_WAIT, Duration, as_delays, as_seconds, to_delay
from django_belay.records.reserved import RETRIES_KEY
from django_belay.records.retention import MAX_PERIOD_S, Periods
from django_belay.registry import (
    Chunk,
    Debounce,
    Isolation,
    JobOptions,
    Serial,
    Shared,
    Unique,
    get_key,
    is_shared,
)

if TYPE_CHECKING:
    from django_belay.jobs import JobFunction

Key: TypeAlias = str | Promise | Callable[..., str | Promise | None]
Errors: TypeAlias = type[BaseException] | Sequence[type[BaseException]]


class RowOptions(TypedDict, total=False):
    """Options that are stored with each job, so ``.using()`` can override them."""

    queue: str
    priority: int
    max_attempts: int | None
    unique: bool | Key | Shared | Unique | None
    debounce: Duration | Debounce | None
    serial: bool | Key | Shared | Serial | None
    budget: Budget | None
    meta: Mapping[str, Any]
    partition_key: Key | None
    run_after: datetime | Duration | None
    deadline: datetime | Duration | None
    encrypted: bool


class CodeOptions(TypedDict, total=False):
    """Options that have no column. Workers read them from the job's definition."""

    backoff: Callable[[int], Duration] | Sequence[Duration] | None
    retry_for: Duration | None
    retry_on: Errors | None
    give_up_on: Errors
    timeout: Duration | None
    expires: Duration | None
    wait_in_place: Duration | None
    isolation: Literal["thread", "process"] | Isolation
    on_failure: str | JobFunction[..., Any] | None
    freeze_on_error: bool | None
    retention: Duration | Mapping[str, Duration | None] | None


class DecoratorOptions(RowOptions, CodeOptions, total=False):
    """The options of ``@job``, except ``chunk``, which selects an overload."""

    kind: str | None
    aliases: Sequence[str]


OF_THE_ROW = tuple(RowOptions.__annotations__)
OF_THE_CODE = (*CodeOptions.__annotations__, "chunk")

#: The advice for a caller who passes an option as an argument of the job.
HINTS = {name: f"To set the option, call using({name}=…) on the job function first." for name in OF_THE_ROW}
HINTS |= {name: f"Set {name} in @job." for name in OF_THE_CODE}
HINTS |= dict.fromkeys(("countdown", "eta"), HINTS["run_after"])

#: The values of ``Shared.across``.
ACROSS = ("kinds", "schemas")

# A smaller limit was almost certainly not meant in bytes.
MIN_MEMORY = 1024 * 1024
# A longer delay is probably in the wrong unit.
MAX_DEBOUNCE_S = 366 * 86_400


def merge_options(
    base: JobOptions, overrides: Mapping[str, Any], *, where: str, allowed: Collection[str]
) -> JobOptions:
    """Validate ``overrides`` and apply them to a copy of ``base``. ``where`` prefixes error messages."""
    cleaned = {}
    for name, value in overrides.items():
        if name not in allowed:
            is_definition_option = name in (*OF_THE_CODE, "kind", "aliases")
            hint = "Set it in the job's decorator." if is_definition_option else hint_for(name, allowed)
            if name in ("retries", "max_retries"):
                hint = "Use max_attempts, which includes the first attempt."
            raise ConfigurationError(f"{where} does not accept the option {name!r}. {hint}")
        cleaned[name] = _CHECKS[name](f"{where}: {name}", value)
    if base.debounce and cleaned.get("debounce") and not isinstance(overrides["debounce"], Debounce):
        # With another key, the run could overlap those of the other calls.
        debounce = replace(base.debounce, delay=overrides["debounce"])
        cleaned["debounce"] = _check_debounce(f"{where}: debounce", debounce)
    if "meta" in cleaned:
        cleaned["meta"] = {**base.meta, **cleaned["meta"]}
    if RETRIES_KEY in base.meta and cleaned.get("max_attempts"):
        cleaned["meta"] = {**cleaned.get("meta", base.meta), RETRIES_KEY: True}
    merged = replace(base, **cleaned)
    if merged.debounce is not None and (merged.unique or merged.serial):
        other = "unique" if merged.unique else "serial"
        raise ConfigurationError(
            f"{where}: {other} cannot be combined with debounce. Set one of them to None."
        )
    if merged.expires is not None and merged.debounce is not None:
        raise ConfigurationError(
            f"{where}: expires cannot be combined with debounce, because the last call must be followed by a run."
        )
    return merged


def _invalid(label: str, expected: str, value: object) -> ConfigurationError:
    return ConfigurationError(f"{label} must be {expected}, got {reprlib.repr(value)}.")


def _check_integer(label: str, value: object, minimum: int = -MAX_INT4 - 1) -> int:
    if type(value) is not int or not minimum <= value <= MAX_INT4:
        raise _invalid(label, f"an integer from {minimum:,} to {MAX_INT4:,}", value)
    return value


def _check_seconds(label: str, value: object) -> float | None:
    if value is None:
        return None
    seconds = as_seconds(value)
    if seconds is None or seconds <= 0:
        raise _invalid(label, f"a positive duration ({EXAMPLES})", value)
    return min(seconds, MAX_WAIT.total_seconds())


def _check_seconds_or_zero(label: str, value: object) -> float | None:
    if value is None:
        return None
    seconds = as_seconds(value)
    if seconds is None or seconds < 0:
        raise _invalid(label, f"a non-negative duration ({EXAMPLES})", value)
    return min(seconds, MAX_WAIT.total_seconds())


def _check_backoff(label: str, value: Any) -> Any:
    if value is None or callable(value):
        return value
    if delays := as_delays(value):
        return delays
    raise _invalid(label, "a list of durations or a function of the attempt number", value)


def check_errors(label: str, value: Any) -> Any:
    errors = value if isinstance(value, tuple | list) else (value,)
    if not all(isinstance(error, type) and issubclass(error, BaseException) for error in errors):
        raise _invalid(label, "an exception class or a list of exception classes", value)
    return tuple(errors)


def _check_key(label: str, option: Any) -> Any:
    key = get_key(option)
    if key is not True and not callable(key) and not is_lazy(key) and not (isinstance(key, str) and key):
        raise _invalid(f"{label} key", "a non-empty string, a callable or True", key)
    if not isinstance(option, Shared):
        return option
    across = tuple(option.across) if isinstance(option.across, list | tuple) else (option.across,)
    if not across or not all(one in ACROSS for one in across):
        raise _invalid(f"{label}: across", " or ".join(map(repr, ACROSS)), option.across)
    if key is True and "kinds" in across:
        raise ConfigurationError(f"{label}: a key that kinds share must be a string or a callable.")
    return replace(option, across=across)


def _check_unique(label: str, value: Any) -> Unique | None:
    if value is None or value is False:
        return None
    unique = value if isinstance(value, Unique) else Unique(value)
    unique = replace(unique, key=_check_key(label, unique.key))
    if unique.scope not in ("incomplete", "always"):
        raise _invalid(f"{label}.scope", "'incomplete' or 'always'", unique.scope)
    keeps_key = unique.scope == "always" or unique.within is not None
    if _check_flag(f"{label}.replace", unique.replace) and keeps_key:
        raise ConfigurationError(
            f"{label}.replace cannot be combined with within or scope='always', which keep the key after the job "
            "has finished."
        )
    if unique.within is None:
        return unique
    if unique.scope == "always":
        raise ConfigurationError(f"{label}.within cannot be combined with scope='always'.")
    seconds = as_seconds(unique.within)
    if seconds is None or seconds < 1 or seconds != int(seconds):
        raise _invalid(f"{label}.within", "a positive whole number of seconds", seconds or unique.within)
    return replace(unique, within=timedelta(seconds=min(seconds, MAX_WAIT.total_seconds())))


def _check_debounce(label: str, value: Any) -> Debounce | None:
    if value is None or value is False:
        return None
    debounce = value if isinstance(value, Debounce) else Debounce(value)
    debounce = replace(debounce, key=_check_key(label, debounce.key))
    if is_shared(debounce.key, "kinds"):
        raise ConfigurationError(
            f"{label}: kinds cannot share this key, because a run serves only one of them."
        )
    delay, max_delay = as_seconds(debounce.delay), as_seconds(debounce.max_delay)
    if delay is None or not 0 <= delay <= MAX_DEBOUNCE_S:
        raise _invalid(label, f"a Debounce or a delay of zero to a year ({EXAMPLES})", value)
    if debounce.max_delay is not None and (max_delay is None or not delay <= max_delay <= MAX_DEBOUNCE_S):
        raise _invalid(f"{label}.max_delay", f"a delay of {delay:g} seconds to a year", debounce.max_delay)
    return debounce


def _check_serial(label: str, value: Any) -> Serial | None:
    if value is None or value is False:
        return None
    serial = value if isinstance(value, Serial) else Serial(value)
    return Serial(_check_key(label, serial.key), hold=_check_flag(f"{label}.hold", serial.hold))


def _check_budget(label: str, value: Any) -> Budget | None:
    if value is None or isinstance(value, Budget):
        return value
    raise _invalid(label, 'a Budget, such as Budget(usd="1.50", tokens=100_000)', value)


def _check_meta(label: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        # Omit the value: the reader of this message may lack permission to view payloads.
        raise ConfigurationError(f"{label} must be a dictionary, got {type(value).__name__}.")
    meta: dict[str, Any] = copy_value(dict(value))
    try:
        check_json(meta, path="meta")
    except InvalidInput as error:
        raise ConfigurationError(str(error)) from None
    return meta


def _check_partition_key(label: str, value: Any) -> Any:
    return value if value is None or callable(value) or is_lazy(value) else check_name(label, value)


def _check_run_after(label: str, value: Any) -> datetime | timedelta | None:
    if value is None:
        return None
    if not isinstance(value, datetime):
        try:
            return to_delay(value)
        except ValueError as error:
            raise ConfigurationError(f"{label} {error}") from None
    if (timestamp := to_aware(value)) is None:
        raise ConfigurationError(f"{label} {MUST_BE_AWARE}")
    return timestamp


def _check_deadline(label: str, value: Any) -> datetime | timedelta | None:
    deadline = _check_run_after(label, value)
    if isinstance(deadline, timedelta) and deadline < timedelta(milliseconds=1):
        raise _invalid(label, f"a datetime or a positive duration ({EXAMPLES})", value)
    return deadline


def _check_chunk(label: str, value: Any) -> Chunk | None:
    if value is None:
        return None
    gather = as_seconds(value.gather) if isinstance(value, Chunk) else None
    if gather is None or gather < 0 or type(value.size) is not int or not 1 <= value.size <= 10_000:
        raise _invalid(label, "a Chunk with a size from 1 to 10,000 and a non-negative gather time", value)
    return Chunk(size=value.size, gather=min(gather, MAX_WAIT.total_seconds()))


def _check_isolation(label: str, value: Any) -> Any:
    if isinstance(value, Isolation):
        memory = value.memory
        if memory is None or (type(memory) is int and memory >= MIN_MEMORY):
            return value
        raise _invalid(f"{label}.memory", f"an integer of at least {MIN_MEMORY:,} bytes", memory)
    if value not in ("thread", "process"):
        raise _invalid(label, "'thread', 'process' or an Isolation instance", value)
    return value


def _check_retention(label: str, value: Any) -> Periods:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        return dict.fromkeys(sorted(TERMINAL), _check_period(label, value))
    if not value.keys() <= set(TERMINAL):
        raise _invalid(
            label, "a duration, or a dictionary with the keys 'succeeded', 'failed' or 'cancelled'", value
        )
    return {
        state: None if period is None else _check_period(f"{label}[{state!r}]", period)
        for state, period in value.items()
    }


def _check_period(label: str, value: object) -> timedelta:
    seconds = as_seconds(value)
    if seconds is None or not 0 < seconds <= MAX_PERIOD_S:
        raise _invalid(label, f"a positive duration of up to 30 years ({EXAMPLES})", value)
    return timedelta(seconds=math.ceil(seconds))


def _check_flag(label: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise _invalid(label, "True or False", value)
    return value


def _check_kind(label: str, value: Any) -> str | None:
    kind = getattr(value, "kind", value)  # Accept a job function in place of its kind.
    if callable(kind):
        raise _invalid(label, "a function that is decorated with @job, or its kind", value)
    return None if kind is None else check_name(label, kind)


_CHECKS: dict[str, Callable[[str, Any], Any]] = {
    "queue": check_name,
    "priority": _check_integer,
    "max_attempts": lambda label, value: None if value is None else _check_integer(label, value, minimum=1),
    "retry_for": _check_seconds,
    "backoff": _check_backoff,
    "retry_on": lambda label, value: None if value is None else check_errors(label, value),
    "give_up_on": check_errors,
    "timeout": _check_seconds,
    "expires": _check_seconds,
    "wait_in_place": _check_seconds_or_zero,
    "unique": _check_unique,
    "debounce": _check_debounce,
    "serial": _check_serial,
    "budget": _check_budget,
    "meta": _check_meta,
    "partition_key": _check_partition_key,
    "run_after": _check_run_after,
    "deadline": _check_deadline,
    "chunk": _check_chunk,
    "isolation": _check_isolation,
    "encrypted": _check_flag,
    "on_failure": _check_kind,
    "retention": _check_retention,
    "freeze_on_error": lambda label, value: value is None or _check_flag(label, value),
}
