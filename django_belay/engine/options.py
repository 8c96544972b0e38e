"""The table of the ``BELAY`` settings, and the options that a worker builds from them."""

# ruff: noqa: RUF009 - setting() returns a dataclass field.

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta, tzinfo
from typing import Any, Literal, TypeAlias
from zoneinfo import ZoneInfo

from django_belay import parsing
from django_belay.contract import queue_opts
from django_belay.contract.admission import Limits, Partition
from django_belay.contract.encryption import Key
from django_belay.contract.envelope import MAX_STEP_BYTES
from django_belay.contract.job import JSON
from django_belay.contract.json_value import MAX_DEPTH
from django_belay.contract.money import MAX_BIGINT, to_micros
from django_belay.contract.notification import NotifyMode
from django_belay.contract.queue_opts import QueueOpts
from django_belay.engine.run import KeyFunction
from django_belay.parsing.durations import Duration, as_delays
from django_belay.parsing.settings import Section, setting
from django_belay.records.quotas import RESETS, Quota
from django_belay.records.retention import RetentionPolicy
from django_belay.utils import cpus

Backoff: TypeAlias = Callable[[int], Duration] | Sequence[Duration]
MetaSource: TypeAlias = Callable[[], Mapping[str, JSON]]
#: The quotas of a limit in ``RATES``. There is at least one, and they agree on ``per_key``.
Quotas: TypeAlias = tuple[Quota, ...]

NOTIFY_MODES = ("auto", "always", "off")
MAX_RATE_NAME = 100
_INVALID_RATE = Quota(allowed=1, period_s=1)  # Replaces a limit that is reported as an error.
DEFAULT_STEP_OPTIONS: Mapping[str, Any] = {"max_attempts": 3, "wait_in_place": 5.0}
DEFAULT_RETENTION = RetentionPolicy(
    {"succeeded": timedelta(days=1), "failed": timedelta(days=7), "cancelled": timedelta(days=7)},
    keeps_problems=True,
)


def _read_retention(root: Section, key: str, default: RetentionPolicy) -> RetentionPolicy:
    section = root.section(key)
    section.reject_unknown_keys(default.periods)
    periods = dict(default.periods)
    for state, period in default.periods.items():
        assert period is not None
        keep_forever = section.values.get(state, period) is None
        periods[state] = (
            None if keep_forever else timedelta(seconds=section.seconds(state, period.total_seconds()))
        )
    return RetentionPolicy(periods, keeps_problems=default.keeps_problems and "failed" not in section.values)


def _read_processes(root: Section, key: str, default: int) -> int | None:
    if cpus.is_auto(root.values.get(key)):
        return cpus.count_cpus()
    return root.integer(key, default, maximum=1_000)


def _read_backoff(root: Section, key: str, default: None) -> Backoff | None:
    value: Backoff | None = root.parse(key, lambda text: text.split(","), default)
    if value is None or callable(value):
        return value
    if (delays := as_delays(value)) is None:
        root.reject_value(key, value, "Use a list of delays in seconds, a callable, or None.")
    return delays


def _read_errors(root: Section, key: str, default: None) -> tuple[type[BaseException] | str, ...] | None:
    """Read exception classes or their dotted paths, which ``conf.step_defaults()`` imports."""
    value = root.parse(key, parsing.parse_list, default)
    if value is None:
        return None
    errors = tuple(value) if isinstance(value, list | tuple) else (value,)
    if all(isinstance(error, str) or is_exception_class(error) for error in errors):
        return errors
    root.reject_value(key, value, "Use a list of exception classes or their dotted paths.")
    return None


def is_exception_class(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, BaseException)


def _read_step_defaults(root: Section, key: str, default: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of ``@step`` that are set. A missing key keeps its default, and ``None`` removes it."""
    section = root.section(key)
    section.values = {**default, **section.values}
    has_wait = section.values.get("wait_in_place") is not None
    options = {
        "max_attempts": section.integer("max_attempts", None),
        "backoff": _read_backoff(section, "backoff", None),
        "retry_on": _read_errors(section, "retry_on", None),
        "give_up_on": _read_errors(section, "give_up_on", None),
        "wait_in_place": section.seconds("wait_in_place", 0) if has_wait else None,
    }
    section.reject_unknown_keys(options)
    return {name: value for name, value in options.items() if value is not None}


def _read_rates(root: Section, key: str, default: Mapping[str, Quotas]) -> dict[str, Quotas]:
    """Return the rate limits of steps by name."""
    entries, rates = root.section(key), {}
    for name in entries.values:
        if isinstance(name, str) and name.isprintable() and 0 < len(name) <= MAX_RATE_NAME:
            rates[name] = _read_quotas(entries, name)
        else:
            entries.reject(name, "is not a valid name", f"Use 1 to {MAX_RATE_NAME} printable characters.")
    return rates


def _read_quotas(entries: Section, name: str) -> Quotas:
    value, known_problems = entries.values[name], len(entries.problems)
    if not isinstance(value, list | tuple):
        return (_read_rate(entries, name, value),)
    items = entries.subsection(name, {})
    quotas = tuple(_read_rate(items, index, item) for index, item in enumerate(value))
    if len(entries.problems) > known_problems:
        return quotas
    if not quotas:
        entries.reject_value(name, value, 'List at least one quota, as in ["3/s", "60/h"].')
    elif len(quotas) > 1 and any(quota.is_cap for quota in quotas):
        entries.reject(
            name, "has a cap among other quotas", "Give the cap its own name, and list both on the step."
        )
    elif len({(quota.unit, quota.period_s) for quota in quotas}) < len(quotas):
        entries.reject(name, "has two quotas with the same period and unit", "Keep only the lower one.")
    elif len({quota.per_key for quota in quotas}) > 1:
        entries.reject(name, "is only partly per key", 'Set "per_key" on all of its quotas or on none.')
    return quotas or (_INVALID_RATE,)


def _read_rate(entries: Section, name: str | int, value: object) -> Quota:
    try:
        if not isinstance(value, str | Mapping):
            raise parsing.ParseError('Use a rate such as "10/s", or {"allowed": 10, "period": 1}.')
        entry = entries.subsection(name, parsing.parse_queue_option("rate", value))
    except parsing.ParseError as error:
        entries.reject_value(name, value, str(error))
        return _INVALID_RATE
    if "usd" in entry.values or "resets" in entry.values:
        return _read_cap(entry)
    if "running" in entry.values:
        entry.reject_unknown_keys(("running", "per_key"))
        running = entry.integer("running", 1) or 1
        return Quota(unit="running", allowed=running, per_key=entry.flag("per_key", False))
    if "tokens" not in entry.values:
        return _read_window(entry, "allowed", entry.values.get("allowed"))
    return replace(_read_window(entry, "tokens", entry.integer("tokens", 1)), unit="tokens")


def _read_window(entry: Section, key: str, allowed: object) -> Quota:
    """Read a quota that has a period, and whose amount is under ``key``."""
    entry.reject_unknown_keys((key, "period", "per_key"))
    values = {name: entry.values[name] for name in ("period", "per_key") if name in entry.values}
    if "period" not in values:
        entry.reject("period", "is missing", 'Use seconds, or a duration such as "1m".')
        return _INVALID_RATE
    opts, findings = queue_opts.parse({"rate": {**values, "allowed": allowed}})
    for finding in findings:
        entry.reject(finding.path[-1], finding.message, finding.hint)
    if (rate := opts.limits.rate) is None:
        return _INVALID_RATE
    if not rate.allowed:
        entry.reject_value("allowed", 0, "Allow at least one call. To stop jobs, pause their queue.")
    return Quota(allowed=rate.allowed or 1, period_s=rate.period_s, per_key=rate.per_key)


def _read_cap(entry: Section) -> Quota:
    """Read a cap. Without a ``timezone``, ``conf`` gives it that of the project."""
    unit: Literal["usd", "tokens"] = "tokens" if "tokens" in entry.values else "usd"
    entry.reject_unknown_keys((unit, "resets", "timezone", "per_key"))
    allowed = 0
    if unit not in entry.values:
        entry.reject(unit, "is missing", 'A cap needs an amount in "usd" or "tokens".')
    elif unit == "tokens":
        allowed = entry.integer(unit, 0, minimum=0, maximum=MAX_BIGINT) or 0
    else:
        try:
            allowed = to_micros(entry.values[unit])
        except ValueError as error:
            entry.reject_value(unit, entry.values[unit], str(error))
    if "resets" not in entry.values:
        entry.reject("resets", "is missing", 'Use "daily" or "monthly".')
    zone = entry.parse("timezone", parsing.parse_zone, None)
    if not isinstance(zone, ZoneInfo | None):
        entry.reject_value("timezone", zone, "Use an IANA name such as 'Europe/Berlin'.")
    return Quota(
        unit=unit,
        allowed=allowed,
        resets=entry.choice("resets", "monthly", RESETS),
        timezone=zone.key if isinstance(zone, ZoneInfo) else "",
        per_key=entry.flag("per_key", False),
    )


def _read_encryption_keys(root: Section, key: str, default: tuple[Key, ...]) -> tuple[Key, ...]:
    value = root.values.get(key, default)
    if not isinstance(value, list | tuple):
        root.reject(key, "must be a list", "List the keys, newest first.", code="E012")
        return default
    for index, secret in enumerate(value):
        # Never include the secret in the message.
        if not callable(secret) and not (isinstance(secret, bytes) and len(secret) == 32):
            root.reject(
                key, f"has a key at index {index} that is neither 32 bytes nor a callable",
                "Generate keys with secrets.token_bytes(32). Keep them out of source code.", code="E012",
            )  # fmt: skip
            return default
    return tuple(KeyFunction(secret) if callable(secret) else secret for secret in value)


def _read_paths(root: Section, key: str, default: tuple[str, ...]) -> tuple[str, ...]:
    return root.names(key, default, hint="Use a list of dotted paths.")


def _read_schemas(root: Section, key: str, default: tuple[str, ...]) -> tuple[str, ...]:
    return root.names(key, default, hint="Use a list of schema names.")


def _read_meta_keys(root: Section, key: str, default: None) -> tuple[str, ...] | None:
    return root.names(key, (), hint="Use a list of keys of meta.") if key in root.values else default


def _read_tags(root: Section, key: str, default: tuple[str, ...]) -> tuple[str, ...]:
    hint = "Use a list of names of arguments or keys of meta. A name can't start with $ or contain =."
    names = root.names(key, default, hint=hint)
    if any(name.startswith("$") or "=" in name or not name.isprintable() for name in names):
        root.reject_value(key, list(names), hint)
        return default
    return tuple(dict.fromkeys(names))


# Only instances of subclasses are compared or displayed. Generating those methods here would slow down every start.
@dataclass(kw_only=True, frozen=True, repr=False, eq=False)
class BaseSettings:
    """The top-level settings, which both ``conf.Settings`` and ``WorkerOptions`` inherit.

    Problems are reported in the order of the fields. Fields that end in ``_s`` are in seconds.
    """

    concurrency: int = setting(100, Section.integer, key="CONCURRENCY", maximum=10_000)
    processes: int = setting(1, _read_processes, key="PROCESSES")
    job_connections: int | None = setting(None, Section.integer, key="JOB_CONNECTIONS", maximum=10_000)
    lease_ttl_s: float = setting(30.0, Section.seconds, key="LEASE_TTL", minimum=0.1)
    busy_poll_s: float = setting(0.025, Section.seconds, key="BUSY_POLL", minimum=0.001)
    idle_poll_s: float = setting(0.5, Section.seconds, key="IDLE_POLL", minimum=0.001)
    sweep_interval_s: float = setting(5.0, Section.seconds, key="SWEEP_INTERVAL", minimum=0.1)
    cron_interval_s: float = setting(20.0, Section.seconds, key="CRON_INTERVAL", minimum=0.1)
    sync_interval_s: float = setting(5.0, Section.seconds, key="SYNC_INTERVAL", minimum=0.1)
    shutdown_grace_s: float = setting(15.0, Section.seconds, key="SHUTDOWN_GRACE")
    ack_retry_s: float = setting(900.0, Section.seconds, key="ACK_RETRY")
    notify: NotifyMode = setting("auto", Section.choice, key="NOTIFY", allowed=NOTIFY_MODES)
    retention_policy: RetentionPolicy = setting(DEFAULT_RETENTION, _read_retention, key="RETENTION")
    signal_ttl_s: float = setting(7 * 86_400.0, Section.seconds, key="SIGNAL_TTL", minimum=1.0)
    max_input_bytes: int = setting(262_144, Section.integer, key="MAX_INPUT_BYTES")
    max_step_bytes: int = setting(1_048_576, Section.integer, key="MAX_STEP_BYTES", maximum=MAX_STEP_BYTES)
    # Waiting for a signal records its payload as a step, so the step size limit applies.
    max_signal_bytes: int = setting(262_144, Section.integer, key="MAX_SIGNAL_BYTES", maximum=MAX_STEP_BYTES)
    max_depth: int = setting(32, Section.integer, key="MAX_DEPTH", maximum=MAX_DEPTH)
    job_logs: bool = setting(True, Section.flag, key="JOB_LOGS")
    max_attempts: int = setting(20, Section.integer, key="MAX_ATTEMPTS")
    backoff: Backoff | None = setting(None, _read_backoff, key="BACKOFF")
    step_defaults: Mapping[str, Any] = setting(DEFAULT_STEP_OPTIONS, _read_step_defaults, key="STEP_DEFAULTS")
    rates: Mapping[str, Quotas] = setting({}, _read_rates, key="RATES")
    encryption_keys: tuple[Key, ...] = setting((), _read_encryption_keys, key="ENCRYPTION_KEYS", secret=True)
    middleware_paths: tuple[str, ...] = setting((), _read_paths, key="MIDDLEWARE")
    meta_paths: tuple[str, ...] = setting((), _read_paths, key="META")
    identity_meta: tuple[str, ...] | None = setting(None, _read_meta_keys, key="IDENTITY_META")
    tags: tuple[str, ...] = setting((), _read_tags, key="TAGS")
    carry_locale: bool = setting(False, Section.flag, key="CARRY_LOCALE")
    autodiscover: str = setting("jobs", Section.text, key="AUTODISCOVER")
    # Not public: simulated_time() sets it.
    clock_path: str | None = setting(None, Section.text, key="CLOCK")
    node_name: str = setting("node", Section.text, key="NODE_NAME")
    admin_replay: bool = setting(False, Section.flag, key="ADMIN_REPLAY")
    trusted_schemas: tuple[str, ...] = setting((), _read_schemas, key="TRUSTED_SCHEMAS")
    patch_stdlib: bool = setting(True, Section.flag, key="PATCH_STDLIB")
    is_max_attempts_set: bool = False
    max_timeout_grace_s: float = float("inf")
    partitions: Mapping[str, Partition] = field(default_factory=dict)  # By queue, as in QUEUES.

    @property
    def lease_ttl(self) -> timedelta:
        return timedelta(seconds=self.lease_ttl_s)

    @property
    def signal_ttl(self) -> timedelta:
        return timedelta(seconds=self.signal_ttl_s)


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueOptions:
    """The options of a queue. A ``belay_queues`` row overrides those in ``QUEUES``.

    Attributes:
        limit: The maximum number of running jobs per process.
        min_limit: If set, concurrency adapts to the load between this value and ``limit``.
        limits: The limits that all workers share (§6).
        notify: Overrides ``NOTIFY`` for this queue.
        is_fixed: Whether ``limit`` comes from the command line, so that ``belay_queues`` cannot override it.
        follows_concurrency: Whether ``--concurrency`` also sets ``limit``, as for an extension's queues.
    """

    limit: int = 10
    min_limit: int | None = None
    limits: Limits = field(default_factory=Limits)
    notify: NotifyMode | None = None
    paused: bool = False
    is_fixed: bool = False
    follows_concurrency: bool = False

    @property
    def opts(self) -> QueueOpts:
        """The options that a ``belay_queues`` row can override."""
        return QueueOpts(limit=(self.min_limit or self.limit, self.limit), limits=self.limits)


@dataclass(kw_only=True, frozen=True, repr=False, eq=False)
class WorkerOptions(BaseSettings):
    """The settings of a worker, with the callables imported and the command line applied.

    Attributes:
        serves_dynamic_queues: Whether to also serve queues that are defined only in ``belay_queues``.
        naive_zone: The time zone of naive datetimes, or ``None`` if they are an error.
        other_queues: The queues in the settings that are not served, but may share a resource with those that are.
    """

    queues: Mapping[str, QueueOptions] = field(default_factory=lambda: {"default": QueueOptions()})
    serves_dynamic_queues: bool = True
    other_queues: Mapping[str, QueueOptions] = field(default_factory=dict)
    middleware: tuple[Callable[..., Any], ...] = ()
    meta_sources: tuple[MetaSource, ...] = ()
    new_argument_wait: timedelta = timedelta(hours=1)
    logs_every_job: bool = False
    naive_zone: tzinfo | None = None

    @property
    def renew_interval_s(self) -> float:
        """Leases are renewed every third of their time to live (§6)."""
        return self.lease_ttl_s / 3

    @property
    def timeout_grace_s(self) -> float:
        """The time that a job may take to stop after its timeout."""
        return min(self.shutdown_grace_s, self.max_timeout_grace_s)

    def with_queues(self, limits: Mapping[str, int | None]) -> WorkerOptions:
        """Return options that serve only the given queues, or unchanged options if none are given.

        Each value overrides its queue's concurrency unless it is ``None``. Unknown queues get the defaults.
        """
        if not limits:
            return self
        queues = {}
        for name, limit in limits.items():
            queue = self.queues.get(name, QueueOptions())
            queues[name] = (
                queue if limit is None else replace(queue, limit=limit, min_limit=None, is_fixed=True)
            )
        others = {name: queue for name, queue in self.queues.items() if name not in queues}
        return replace(self, queues=queues, other_queues=others, serves_dynamic_queues=False)
