"""Parse, validate and serialize queue options from ``belay_queues.opts`` (§3) or the ``QUEUES`` setting.

Other SDKs also write to the table, so parsing never raises and an invalid option does not affect the others.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Final

from django_belay.contract.admission import MAX_COUNT, Limits, Partition, Rate
from django_belay.contract.job import JSON

#: The only keys that may be stored. The Elixir SDK stops syncing its queues if it finds an unknown key.
KEYS: Final = ("limit", "global_limit", "rate", "partition")
#: The options that only the settings can give.
SETTINGS_KEYS: Final = ("total_limit", "fair", "weight")
BOUND_KEYS: Final = ("min", "max")
RATE_FLAGS: Final = ("strict", "per_key")
RATE_KEYS: Final = ("allowed", "period", "resource", "estimate", *RATE_FLAGS)

#: The maximum concurrency of a queue in one process.
MAX_LIMIT: Final = 10_000
MAX_WEIGHT: Final = 1_000
#: One year. A longer rate limit period is probably in the wrong unit.
MAX_PERIOD_S: Final = 366 * 86_400


@dataclass(slots=True, kw_only=True, frozen=True)
class OptionProblem:
    """A validation problem in queue options, with the path to the option and a hint for fixing it."""

    path: tuple[str, ...]
    message: str
    hint: str

    def __str__(self) -> str:
        where = ".".join(self.path) or "opts"
        return f"{where} {self.message}. {self.hint}"


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueOpts:
    """A queue's options. ``None`` means that an option is not set.

    ``limit`` is the minimum and maximum concurrency per process.
    """

    limit: tuple[int, int] | None = None
    limits: Limits = field(default_factory=Limits)

    def over(self, base: QueueOpts) -> QueueOpts:
        """Return these options with unset values taken from ``base``. A rate limit keeps the base's flags."""
        own, defaults = self.limits, base.limits
        rate = own.rate or defaults.rate
        if rate and defaults.rate and defaults.rate.strict:
            rate = replace(rate, strict=True, per_key=rate.per_key or defaults.rate.per_key)
        return QueueOpts(
            limit=base.limit if self.limit is None else self.limit,
            limits=replace(
                defaults,
                global_limit=defaults.global_limit if own.global_limit is None else own.global_limit,
                rate=rate,
                partition=own.partition or defaults.partition,
            ),
        )


def parse(opts: object) -> tuple[QueueOpts, list[OptionProblem]]:
    """Return the parsed queue options and a list of validation problems.

    Invalid options are treated as unset, except that a rate limit too low to admit any job still applies.
    """
    reader = _Reader([])
    if not isinstance(opts, Mapping):
        reader.report((), f"must be a dictionary, got {_short_repr(opts)}", 'For example: {"limit": 10}.')
        return QueueOpts(), reader.findings
    reader.check_keys((), [key for key in opts if key not in SETTINGS_KEYS], KEYS)
    for key in SETTINGS_KEYS:
        if key in opts:
            reader.report((key,), "cannot be set at run time", "Set it in BELAY['QUEUES'].")
    parsed = QueueOpts(
        limit=reader.limit(opts.get("limit")),
        limits=Limits(
            global_limit=reader.integer(("global_limit",), opts.get("global_limit"), maximum=MAX_COUNT),
            rate=reader.rate(opts.get("rate")),
            partition=reader.partition(opts.get("partition")),
        ),
    )
    return parsed, reader.findings


def to_json(opts: QueueOpts) -> dict[str, JSON]:
    """Serialize queue options, omitting unset values."""
    limits = opts.limits
    stored: dict[str, JSON] = {}
    if opts.limit is not None:
        minimum, maximum = opts.limit
        stored["limit"] = maximum if minimum == maximum else {"min": minimum, "max": maximum}
    if limits.global_limit is not None:
        stored["global_limit"] = limits.global_limit
    if (rate := limits.rate) is not None:
        resource = {} if rate.resource is None else {"resource": rate.resource}
        stored["rate"] = {
            "allowed": rate.allowed,
            "period": rate.period_s,
            **resource,
            "estimate": rate.estimate,
            **{flag: True for flag in RATE_FLAGS if getattr(rate, flag)},
        }
    if limits.partition is not None:
        stored["partition"] = [limits.partition.column, limits.partition.key]
    return stored


def to_stored(opts: dict[str, JSON]) -> dict[str, JSON]:
    """Move the flags of a serialized rate limit to ``rate_flags``, which PostgreSQL stores in another table."""
    rate = dict(opts.get("rate", {}))
    flags = [flag for flag in RATE_FLAGS if rate.pop(flag, False)]
    return {**opts, "rate": rate, "rate_flags": flags} if flags else opts


def from_stored(stored: JSON) -> JSON:
    """Undo ``to_stored()``."""
    match stored:
        case {"rate": {**rate}, "rate_flags": [*flags], **others}:
            return {**others, "rate": rate | {flag: True for flag in RATE_FLAGS if flag in flags}}
    return stored


def reconcile(queues: Mapping[str, Limits]) -> tuple[dict[str, Limits], dict[str, OptionProblem]]:
    """Return the limits to apply to each queue, and the problems that no single option reveals.

    One strict queue makes its resource strict. If the resource's queues cannot share slices, they admit no jobs.
    """
    applied, problems = dict(queues), {}
    by_bucket: defaultdict[str, dict[str, Rate]] = defaultdict(dict)
    for name, limits in queues.items():
        if rate := limits.rate:
            by_bucket[rate.bucket(name)][name] = rate
            if rate.per_key and limits.partition is None:
                hint = "Set the queue's 'partition', or remove 'per_key'."
                problems[name] = OptionProblem(
                    path=("rate",), message="sets 'per_key', but the queue has no 'partition'", hint=hint
                )
    for rates in by_bucket.values():
        is_strict = any(rate.strict for rate in rates.values())
        has_conflict = is_strict and len({(rate.period_s, rate.per_key) for rate in rates.values()}) > 1
        for name, rate in rates.items():
            allowed = 0 if has_conflict else rate.allowed
            applied[name] = replace(queues[name], rate=replace(rate, strict=is_strict, allowed=allowed))
            if has_conflict:
                problems[name] = OptionProblem(
                    path=("rate",),
                    message=f"admits no jobs, because the queues {', '.join(map(repr, sorted(rates)))} share "
                    f"the resource {rate.resource!r} but differ in 'period' or 'per_key'",
                    hint="Use the same values for these queues. To change them, move each to a new resource name.",
                )
    return applied, problems


@dataclass(slots=True, frozen=True)
class _Reader:
    """Parses individual queue options and collects validation problems."""

    findings: list[OptionProblem]

    def report(self, path: tuple[str, ...], message: str, hint: str) -> None:
        self.findings.append(OptionProblem(path=path, message=message, hint=hint))

    def check_keys(self, path: tuple[str, ...], keys: Collection[str], known: Collection[str]) -> None:
        for key in keys:
            if key not in known:
                self.report(
                    (*path, str(key)), "is not a valid option", f"Valid options are: {', '.join(known)}."
                )

    def integer(self, path: tuple[str, ...], value: object, *, minimum: int = 1, maximum: int) -> int | None:
        """Return the value if it is an integer in range, or ``None`` if it is missing or invalid."""
        if value is None:
            return None
        if type(value) is int and minimum <= value <= maximum:
            return value
        self.report(
            path, f"cannot be {_short_repr(value)}", f"Use an integer between {minimum} and {maximum:,}."
        )
        return None

    def limit(self, value: object) -> tuple[int, int] | None:
        if not isinstance(value, Mapping):
            limit = self.integer(("limit",), value, maximum=MAX_LIMIT)
            return None if limit is None else (limit, limit)
        self.check_keys(("limit",), value, BOUND_KEYS)
        minimum = self.integer(("limit", "min"), value.get("min", 1), maximum=MAX_LIMIT)
        maximum = self.integer(("limit", "max"), value.get("max", 10), maximum=MAX_LIMIT)
        if minimum is None or maximum is None:
            return None
        if minimum > maximum:
            self.report(
                ("limit", "min"),
                f"cannot be greater than max ({maximum}), got {minimum}",
                "Lower min or raise max.",
            )
            return None
        return minimum, maximum

    def rate(self, value: object) -> Rate | None:
        if value is None:
            return None
        if not isinstance(value, Mapping):
            hint = 'For example, {"allowed": 100, "period": 60} allows 100 units per 60 seconds.'
            self.report(("rate",), f"must be a dictionary, got {_short_repr(value)}", hint)
            return None
        problem_count = len(self.findings)
        values: Mapping[str, Any] = value
        self.check_keys(("rate",), values, RATE_KEYS)
        allowed = self._required_integer("allowed", values.get("allowed"), minimum=0, maximum=MAX_COUNT)
        period = self._required_integer("period", _coerce_seconds(values.get("period")), maximum=MAX_PERIOD_S)
        estimate = self.integer(("rate", "estimate"), values.get("estimate", 1), minimum=0, maximum=MAX_COUNT)
        resource = self._resource(values.get("resource"))
        per_key = values.get("per_key", False)
        flags = {"strict": values.get("strict", per_key is True), "per_key": per_key}
        if per_key is True and flags["strict"] is False:
            self.report(("rate", "strict"), "cannot be False", "A limit per key is always strict.")
        for flag, is_set in flags.items():
            if not isinstance(is_set, bool):
                self.report(("rate", flag), f"cannot be {_short_repr(is_set)}", "Use True or False.")
        if allowed is None or period is None or estimate is None or len(self.findings) > problem_count:
            return None
        if estimate > allowed > 0:
            # Keep the limit, because dropping it would admit every job. allowed=0 is deliberate.
            self.report(
                ("rate", "estimate"),
                f"is {estimate}, but the rate limit allows only {allowed}, so no job can ever be claimed",
                "Lower 'estimate' or raise 'allowed'.",
            )
        return Rate(allowed=allowed, period_s=period, estimate=estimate, resource=resource, **flags)

    def _required_integer(self, key: str, value: object, *, minimum: int = 1, maximum: int) -> int | None:
        if value is None:
            self.report(
                ("rate", key), "is missing", "A rate limit requires 'allowed' (units) and 'period' (seconds)."
            )
        return self.integer(("rate", key), value, minimum=minimum, maximum=maximum)

    def _resource(self, value: object) -> str | None:
        if value is None or (isinstance(value, str) and _is_storable(value)):
            return value
        self.report(("rate", "resource"), f"cannot be {_short_repr(value)}", "Use a non-empty string.")
        return None

    def partition(self, value: object) -> Partition | None:
        match value:
            case None:
                return None
            case ("input" | "meta" as column, str(key)) if _is_storable(key):
                return Partition(column=column, key=key)
        self.report(("partition",), f"cannot be {_short_repr(value)}", 'Use ["input", key] or ["meta", key].')
        return None


def _is_storable(text: str) -> bool:
    """Return whether the string is non-empty and contains no NUL or lone surrogate."""
    return bool(text) and "\0" not in text and text == text.encode("utf-8", "replace").decode()


def _coerce_seconds(value: object) -> object:
    """Convert a ``timedelta`` to seconds and a whole float to an int. Return other values unchanged."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return int(seconds) if isinstance(seconds, float) and seconds.is_integer() else seconds


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}…"
