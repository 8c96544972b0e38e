"""Parsing and validation of the ``BELAY`` setting.

``get()`` is cached until ``setting_changed`` is sent, so ``override_settings()`` works. ``read()`` collects
problems instead of raising, so that the system checks can report them all at once.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal

from django.conf import settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from django_belay.conf import _default_journal
from django_belay.conf._celery import MAX_MESSAGE_BYTES, SHUTDOWN_GRACE_S, CelerySettings, read_celery
from django_belay.conf._reader import Problem, Section, as_seconds
from django_belay.contract import parsing, queue_opts
from django_belay.contract.admission import Limits, Partition
from django_belay.contract.cron.due import CATCH_UP
from django_belay.contract.cron.interval import to_expression
from django_belay.contract.envelope import MAX_STEP_BYTES
from django_belay.contract.json_value import MAX_DEPTH
from django_belay.contract.notification import NotifyMode, PokePolicy
from django_belay.contract.state import State
from django_belay.engine.clock import Clock, SystemClock
from django_belay.engine.options import DEFAULT_RETENTION, MetaSource, QueueOptions, WorkerOptions
from django_belay.exceptions import ConfigurationError
from django_belay.registry import BackoffOption, registry
from django_belay.storage.base import CronRow

if TYPE_CHECKING:
    from django_belay.storage.journal.files.recovery import ReadBudgets

POSTGRES = "django_belay.storage.postgres"
JOURNAL = "django_belay.storage.journal"
BACKENDS = (POSTGRES, JOURNAL)

#: The defaults of the worker settings are defined by WorkerOptions.
_WORKER = WorkerOptions()

NOTIFY_MODES = ("auto", "always", "off")
PROFILES = ("belay", "strict")
DURABILITIES = ("sync", "write")
DAY_S = 86_400.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PostgresOptions:
    """``STORAGE["OPTIONS"]`` for the PostgreSQL backend. Durations are in seconds."""

    database: str = "default"
    listen_dsn: str | None = field(default=None, repr=False)
    pool_size: int | None = None
    prepare: bool | Literal["always"] = True
    statement_timeout: float = 30.0
    connect_timeout: float = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalOptions:
    """``STORAGE["OPTIONS"]`` for the journal backend."""

    directory: str = ""
    profile: Literal["belay", "strict"] = "belay"
    durability: Literal["sync", "write"] = "sync"
    validated_filesystem: bool = False
    segment_bytes: int | None = None
    max_state_bytes: int | None = None
    max_history_bytes: int | None = None
    max_value_nodes: int = 100_000
    max_value_depth: int = 64
    open_timeout: float = 900.0
    auto_serve: bool = True
    index_database: str = "belay"
    transaction_alias: str = "default"

    @property
    def read_budgets(self) -> ReadBudgets:
        # A PostgreSQL project does not load the journal.
        from django_belay.storage.journal.files.recovery import ReadBudgets
        from django_belay.storage.journal.format.limits import ValueLimits

        values = ValueLimits(depth=self.max_value_depth, nodes=self.max_value_nodes)
        return ReadBudgets(values=values, deadline_s=self.open_timeout)


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueSettings:
    """An entry of ``QUEUES``. A ``belay_queues`` row with the same name overrides it.

    ``limit`` is the minimum and maximum concurrency per process.
    """

    name: str
    limit: tuple[int, int] = (10, 10)
    limits: Limits = field(default_factory=Limits)
    notify: NotifyMode | None = None
    paused: bool = False
    follows_concurrency: bool = False  # See QueueOptions.

    @property
    def opts(self) -> queue_opts.QueueOpts:
        return queue_opts.QueueOpts(limit=self.limit, limits=self.limits)


@dataclass(frozen=True, slots=True, kw_only=True)
class CronSettings(CronRow):
    """An entry of ``CRONS``. A ``belay_crons`` row with the same name overrides it."""

    @property
    def options(self) -> Any:
        return self.opts


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The parsed ``BELAY`` setting, with defaults applied. Durations are in seconds."""

    backend: str = POSTGRES
    postgres: PostgresOptions = field(default_factory=PostgresOptions)
    journal: JournalOptions | None = None
    is_default_journal: bool = False
    queues: Mapping[str, QueueSettings] = field(default_factory=dict)
    named_queues: frozenset[str] = frozenset()  # Without the default queue, unless QUEUES names it.
    crons: Mapping[str, CronSettings] = field(default_factory=dict)
    concurrency: int = _WORKER.concurrency
    processes: int = _WORKER.processes
    job_connections: int | None = None
    lease_ttl: float = _WORKER.lease_ttl.total_seconds()
    busy_poll: float = _WORKER.busy_poll_s
    idle_poll: float = _WORKER.idle_poll_s
    sweep_interval: float = _WORKER.sweep_interval_s
    cron_interval: float = _WORKER.cron_interval_s
    sync_interval: float = _WORKER.sync_interval_s
    shutdown_grace: float = _WORKER.shutdown_grace_s
    max_timeout_grace: float = _WORKER.shutdown_grace_s
    ack_retry: float = _WORKER.ack_retry_s
    notify: NotifyMode = "auto"
    retention: Mapping[State, timedelta | None] = field(default_factory=lambda: dict(DEFAULT_RETENTION))
    signal_ttl: float = _WORKER.signal_ttl.total_seconds()
    max_input_bytes: int = _WORKER.max_input_bytes
    max_step_bytes: int = _WORKER.max_step_bytes
    max_signal_bytes: int = _WORKER.max_signal_bytes
    max_depth: int = _WORKER.max_depth
    strict_steps: bool = _WORKER.strict_steps
    max_attempts: int = _WORKER.max_attempts
    backoff: BackoffOption | None = None
    encryption_keys: tuple[bytes | Callable[[], bytes], ...] = field(default=(), repr=False)
    middleware: tuple[str, ...] = ()
    meta: tuple[str, ...] = ()
    autodiscover: str = "jobs"
    autodiscover_tasks: bool = True
    clock: str | None = None
    node_name: str = ""
    admin_replay: bool = False
    patch_stdlib: bool = True
    celery: CelerySettings | None = None

    @property
    def lease_ttl_s(self) -> float:
        return self.lease_ttl

    @property
    def sweep_interval_s(self) -> float:
        return self.sweep_interval

    @property
    def sync_interval_s(self) -> float:
        return self.sync_interval

    @property
    def ack_retry_s(self) -> float:
        return self.ack_retry


DEFAULTS = Settings()

KEYS = (
    "STORAGE", "QUEUES", "CRONS", "CONCURRENCY", "PROCESSES", "LEASE_TTL", "BUSY_POLL", "IDLE_POLL",
    "SWEEP_INTERVAL", "CRON_INTERVAL", "SYNC_INTERVAL", "SHUTDOWN_GRACE", "ACK_RETRY", "NOTIFY",
    "RETENTION", "SIGNAL_TTL", "MAX_INPUT_BYTES", "MAX_STEP_BYTES", "MAX_SIGNAL_BYTES", "MAX_DEPTH",
    "STRICT_STEPS", "MAX_ATTEMPTS", "BACKOFF", "ENCRYPTION_KEYS", "MIDDLEWARE", "META", "AUTODISCOVER",
    "CLOCK", "NODE_NAME", "ADMIN_REPLAY", "JOB_CONNECTIONS", "PATCH_STDLIB", "CELERY",
)  # fmt: skip


def get() -> Settings:
    """Return the current settings, or raise a ``ConfigurationError`` that lists every invalid value."""
    return _cached()


@lru_cache(maxsize=1)
def _cached() -> Settings:
    config, problems = read(getattr(settings, "BELAY", {}))
    if problems:
        raise ConfigurationError("\n".join(str(problem) for problem in problems))
    return config


def get_for_checks() -> Settings:
    """Return the current settings, with invalid values replaced by their defaults.

    Use this in code that runs during the system checks, so that the checks get to report those values.
    """
    try:
        return get()
    except ConfigurationError:
        config, _problems = read(getattr(settings, "BELAY", {}))
        return config


def _clear_caches(*, setting: str, **_: Any) -> None:
    if setting in ("BELAY", "DATABASES"):
        _cached.cache_clear()
        poke_policy.cache_clear()
        meta_sources.cache_clear()
        clock.cache_clear()


setting_changed.connect(_clear_caches, dispatch_uid="django_belay.conf")


@lru_cache(maxsize=1)
def poke_policy() -> PokePolicy:
    """Return the policy for waking workers. The process shares one instance, which throttles the pokes."""
    config = get()
    by_queue = {name: queue.notify for name, queue in config.queues.items() if queue.notify is not None}
    return PokePolicy(mode=config.notify, by_queue=by_queue, interval=timedelta(seconds=config.busy_poll))


@lru_cache(maxsize=1)
def clock() -> Clock:
    """Return the clock configured by the ``CLOCK`` setting."""
    path = get().clock
    return SystemClock() if path is None else import_callable("CLOCK", path)()


@lru_cache(maxsize=1)
def meta_sources() -> tuple[MetaSource, ...]:
    """Return the ``META`` callables, whose results are merged into each new job's ``meta``."""
    return tuple(import_callable("META", path) for path in get().meta)


def worker_options() -> WorkerOptions:
    """Build the engine's options from the settings, importing the middleware.

    Raises:
        ConfigurationError: ``BELAY`` is invalid, or a dotted path cannot be imported.
    """
    config = get()
    return WorkerOptions(
        queues={name: _queue_options(queue) for name, queue in served_queues(config).items()},
        concurrency=config.concurrency,
        processes=config.processes,
        lease_ttl=timedelta(seconds=config.lease_ttl),
        busy_poll_s=config.busy_poll,
        idle_poll_s=config.idle_poll,
        sweep_interval_s=config.sweep_interval,
        cron_interval_s=config.cron_interval,
        sync_interval_s=config.sync_interval,
        shutdown_grace_s=config.shutdown_grace,
        max_timeout_grace_s=config.max_timeout_grace,
        ack_retry_s=config.ack_retry,
        retention=config.retention,
        signal_ttl=timedelta(seconds=config.signal_ttl),
        max_input_bytes=config.max_input_bytes,
        max_depth=config.max_depth,
        max_step_bytes=config.max_step_bytes,
        max_signal_bytes=config.max_signal_bytes,
        strict_steps=config.strict_steps,
        max_attempts=config.max_attempts,
        backoff=config.backoff,
        middleware=tuple(import_callable("MIDDLEWARE", path) for path in config.middleware),
        meta_sources=meta_sources(),
        node_name=config.node_name,
        encryption_keys=config.encryption_keys,
    )


def served_queues(config: Settings) -> dict[str, QueueSettings]:
    """Return the queues that workers serve by default: ``QUEUES`` and the queues of Celery tasks."""
    if config.celery is None:
        return dict(config.queues)
    registry.load()
    queues = dict(config.queues)
    for name in registry.celery_queues.keys() - config.named_queues:
        limit = registry.celery_queues[name]
        queues[name] = QueueSettings(name=name, limit=(limit, limit), follows_concurrency=True)
    return dict(sorted(queues.items()))


def partitions() -> dict[str, Partition]:
    """Return the partition of each partitioned queue, so that migrating can create an index for it."""
    by_queue = {name: queue.limits.partition for name, queue in get().queues.items()}
    return {name: partition for name, partition in by_queue.items() if partition is not None}


def import_callable(key: str, path: str) -> Any:
    """Import the callable at ``path``, or raise a ``ConfigurationError`` that names the setting ``key``."""
    try:
        imported = import_string(path)
    except ImportError as error:
        raise ConfigurationError(f'BELAY["{key}"]: cannot import {path!r}: {error}') from error
    if not callable(imported):
        raise ConfigurationError(f'BELAY["{key}"]: {path!r} must be callable, got {type(imported).__name__}.')
    return imported


def _queue_options(queue: QueueSettings) -> QueueOptions:
    minimum, maximum = queue.limit
    return QueueOptions(
        limit=maximum,
        min_limit=minimum if minimum < maximum else None,
        limits=queue.limits,
        paused=queue.paused,
        follows_concurrency=queue.follows_concurrency,
    )


def read(raw: object) -> tuple[Settings, list[Problem]]:
    """Parse a ``BELAY`` value. Return the settings and a list of all problems found."""
    root = Section.root(raw)
    root.reject_unknown_keys(KEYS)
    storage = root.section("STORAGE")
    storage.reject_unknown_keys(("BACKEND", "OPTIONS"))
    is_default_journal = not storage.values and _default_journal.is_applicable()
    backend = JOURNAL if is_default_journal else _read_backend(storage)
    queues, celery = _read_queues(root), read_celery(root)
    config = Settings(
        backend=backend,
        postgres=_read_postgres(storage) if backend == POSTGRES else PostgresOptions(),
        journal=_read_journal(storage) if backend == JOURNAL else None,
        is_default_journal=is_default_journal,
        queues=queues,
        named_queues=frozenset(queues if "QUEUES" in root.values else ()),
        crons=_read_crons(root),
        concurrency=root.integer("CONCURRENCY", DEFAULTS.concurrency, maximum=10_000),
        processes=root.integer("PROCESSES", DEFAULTS.processes, maximum=1_000),
        job_connections=root.optional_integer("JOB_CONNECTIONS", maximum=10_000),
        lease_ttl=root.seconds("LEASE_TTL", DEFAULTS.lease_ttl, minimum=0.1),
        busy_poll=root.seconds("BUSY_POLL", DEFAULTS.busy_poll, minimum=0.001),
        idle_poll=root.seconds("IDLE_POLL", DEFAULTS.idle_poll, minimum=0.001),
        sweep_interval=root.seconds("SWEEP_INTERVAL", DEFAULTS.sweep_interval, minimum=0.1),
        cron_interval=root.seconds("CRON_INTERVAL", DEFAULTS.cron_interval, minimum=0.1),
        sync_interval=root.seconds("SYNC_INTERVAL", DEFAULTS.sync_interval, minimum=0.1),
        shutdown_grace=root.seconds(
            "SHUTDOWN_GRACE", SHUTDOWN_GRACE_S if celery else DEFAULTS.shutdown_grace
        ),
        max_timeout_grace=math.inf if "SHUTDOWN_GRACE" in root.values else DEFAULTS.shutdown_grace,
        ack_retry=root.seconds("ACK_RETRY", DEFAULTS.ack_retry),
        notify=root.choice("NOTIFY", DEFAULTS.notify, NOTIFY_MODES),
        retention=_read_retention(root),
        signal_ttl=root.seconds("SIGNAL_TTL", DEFAULTS.signal_ttl, minimum=1.0),
        max_input_bytes=root.integer(
            "MAX_INPUT_BYTES", MAX_MESSAGE_BYTES if celery else DEFAULTS.max_input_bytes
        ),
        max_step_bytes=root.integer("MAX_STEP_BYTES", DEFAULTS.max_step_bytes, maximum=MAX_STEP_BYTES),
        # Waiting for a signal records its payload as a step, so the step size limit applies.
        max_signal_bytes=root.integer("MAX_SIGNAL_BYTES", DEFAULTS.max_signal_bytes, maximum=MAX_STEP_BYTES),
        max_depth=root.integer("MAX_DEPTH", DEFAULTS.max_depth, maximum=MAX_DEPTH),
        strict_steps=root.flag("STRICT_STEPS", DEFAULTS.strict_steps),
        max_attempts=root.integer("MAX_ATTEMPTS", DEFAULTS.max_attempts),
        backoff=_read_backoff(root),
        encryption_keys=_read_encryption_keys(root),
        middleware=root.names("MIDDLEWARE", "Use a list of dotted paths."),
        meta=root.names("META", "Use a list of dotted paths."),
        autodiscover=root.text("AUTODISCOVER", DEFAULTS.autodiscover),
        autodiscover_tasks="AUTODISCOVER" not in root.values,
        clock=root.optional_text("CLOCK"),
        node_name=root.text("NODE_NAME", socket.gethostname() or "node"),
        admin_replay=root.flag("ADMIN_REPLAY", DEFAULTS.admin_replay),
        patch_stdlib=root.flag("PATCH_STDLIB", DEFAULTS.patch_stdlib),
        celery=celery,
    )
    _check_intervals(root, config)
    return config, root.problems


def _read_backend(storage: Section) -> str:
    value = storage.parse("BACKEND", parsing.clean, POSTGRES)
    if value in BACKENDS:
        return str(value)
    storage.reject_value("BACKEND", value, f"Use {POSTGRES!r} or {JOURNAL!r}.", code="E004")
    return POSTGRES


def _read_postgres(storage: Section) -> PostgresOptions:
    options = storage.section("OPTIONS")
    options.reject_unknown_keys(PostgresOptions.__slots__, code="E005")
    default = PostgresOptions()
    return PostgresOptions(
        database=options.text("database", default.database),
        listen_dsn=_read_listen_dsn(options),
        pool_size=options.optional_integer("pool_size", maximum=1_000),
        prepare=options.flag_or("prepare", True, "always"),
        statement_timeout=options.seconds("statement_timeout", default.statement_timeout, minimum=0.1),
        connect_timeout=options.seconds("connect_timeout", default.connect_timeout, minimum=1.0),
    )


def _read_listen_dsn(options: Section) -> str | None:
    """Validate ``listen_dsn`` early, because psycopg's parse errors can quote the password."""
    text = options.optional_text("listen_dsn")
    if text is None:
        return None
    from psycopg import ProgrammingError  # The journal backend must work without psycopg.
    from psycopg.conninfo import conninfo_to_dict

    try:
        ports = str(conninfo_to_dict(text).get("port", "")).split(",")
    except ProgrammingError:
        ports = ["?"]
    if not all(port == "" or port.isdecimal() for port in ports):
        options.reject(
            "listen_dsn", "is not a valid connection string",
            'Use the form "host=db port=5432 dbname=shop", or a URL with percent-encoded credentials.',
        )  # fmt: skip
        return None
    return text


def _read_journal(storage: Section) -> JournalOptions:
    if not storage.values:
        # The default journal accepts any file system; check --deploy reports those that are not durable.
        path = _default_journal.directory()
        return JournalOptions(
            directory=path, durability=_default_journal.durability(path), validated_filesystem=True
        )
    options = storage.section("OPTIONS")
    options.reject_unknown_keys(JournalOptions.__slots__, code="E005")
    directory = options.values.get("directory")
    if not directory or not (isinstance(directory, str) or hasattr(directory, "__fspath__")):
        options.reject("directory", "is missing", 'Use a path such as BASE_DIR / "var/belay".', code="E005")
    default = JournalOptions()
    nodes, depth = default.max_value_nodes, default.max_value_depth
    return JournalOptions(
        directory=str(directory or ""),
        profile=options.choice("profile", default.profile, PROFILES),
        durability=options.choice("durability", default.durability, DURABILITIES),
        validated_filesystem=options.flag("validated_filesystem", default.validated_filesystem),
        segment_bytes=options.optional_integer("segment_bytes", minimum=16_777_352, maximum=2**30),
        max_state_bytes=options.optional_integer("max_state_bytes", minimum=0, maximum=2**63 - 1),
        max_history_bytes=options.optional_integer("max_history_bytes", minimum=0, maximum=2**63 - 1),
        # Lower limits could reject our own records, and a larger value would not fit in an RPC response.
        max_value_nodes=options.integer("max_value_nodes", nodes, minimum=nodes, maximum=3_000_000),
        max_value_depth=options.integer("max_value_depth", depth, minimum=depth, maximum=240),
        open_timeout=options.seconds("open_timeout", default.open_timeout, minimum=1.0),
        auto_serve=options.flag("auto_serve", default.auto_serve),
        index_database=options.text("index_database", default.index_database),
        transaction_alias=options.text("transaction_alias", default.transaction_alias),
    )


QUEUE_KEYS = (*queue_opts.KEYS, "notify", "paused")
DEFAULT_LIMIT = (10, 10)


def _read_queues(root: Section) -> dict[str, QueueSettings]:
    entries = (
        root.section("QUEUES") if "QUEUES" in root.values else root.subsection("QUEUES", {"default": 10})
    )
    queues = {}
    for name, value in entries.values.items():
        if not isinstance(name, str) or not name or "\0" in name:
            entries.reject(name, "is not a valid queue name", "Use a non-empty string.")
            continue
        if not isinstance(value, int | str | Mapping):
            hint = "Use an integer (the concurrency per process) or a dictionary of options."
            entries.reject(name, f"has the invalid value {value!r:.60}", hint)
            value = {}
        queues[name] = _read_queue(entries, name, value if isinstance(value, Mapping) else {"limit": value})
    return queues


def _read_queue(entries: Section, name: str, value: object) -> QueueSettings:
    options = entries.subsection(name, value)
    options.reject_unknown_keys(QUEUE_KEYS)
    values = {}
    for key in queue_opts.KEYS:
        try:
            values[key] = parsing.parse_queue_option(key, options.values.get(key))
        except parsing.ParseError as error:
            options.reject_value(key, options.values[key], str(error))
    opts, findings = queue_opts.parse(values)
    for finding in findings:
        *parents, key = finding.path
        section = options
        for part in parents:
            section = section.subsection(part, {})
        section.reject(key, finding.message, finding.hint)
    return QueueSettings(
        name=name,
        limit=opts.limit or DEFAULT_LIMIT,
        limits=opts.limits,
        notify=options.choice("notify", "auto", NOTIFY_MODES) if "notify" in options.values else None,
        paused=options.flag("paused", False),
    )


MISSING_KIND = "?"  # Replaces a schedule's missing kind, which is reported as an error.
CRON_KEYS = ("expression", "kind", "input", "options", "timezone", "catch_up", "paused")


def _read_crons(root: Section) -> dict[str, CronSettings]:
    entries = root.section("CRONS")
    crons = {}
    for name in entries.values:
        entry = entries.section(name)
        entry.reject_unknown_keys(CRON_KEYS)
        for key in ("expression", "kind"):
            if key not in entry.values:
                entry.reject(key, "is missing", "A schedule needs an expression and a kind.", code="E010")
        every = entry.values.get("expression")
        crons[str(name)] = CronSettings(
            name=str(name),
            expression=(
                to_expression(every) if isinstance(every, timedelta) else entry.text("expression", "@daily")
            ),
            kind=entry.text("kind", MISSING_KIND),
            input=entry.section("input").values,
            opts=_read_cron_options(entry.section("options")),
            timezone=_read_timezone(entry),
            catch_up=entry.choice("catch_up", "latest", CATCH_UP),
            paused=entry.flag("paused", False),
        )
    return crons


def _read_cron_options(options: Section) -> dict[str, Any]:
    values = dict(options.values)
    for key in ("priority", "max_attempts"):
        if isinstance(values.get(key), str):
            with suppress(parsing.ParseError):  # An invalid option disables only its own schedule.
                values[key] = parsing.parse_integer(values[key])
    return values


def _read_timezone(entry: Section) -> str | None:
    name = entry.optional_text("timezone")
    with suppress(parsing.ParseError):  # An unknown time zone disables only its own schedule.
        return name and parsing.parse_zone(name).key
    return name


def _read_retention(root: Section) -> dict[State, timedelta | None]:
    section = root.section("RETENTION")
    section.reject_unknown_keys(tuple(DEFAULT_RETENTION))
    retention: dict[State, timedelta | None] = {}
    for state, default in DEFAULT_RETENTION.items():
        keep_forever = state in section.values and section.values[state] is None
        default_s = default.total_seconds() if default else DAY_S
        retention[state] = None if keep_forever else timedelta(seconds=section.seconds(state, default_s))
    return retention


def _read_backoff(root: Section) -> BackoffOption | None:
    value: BackoffOption | None = root.parse("BACKOFF", lambda text: text.split(","), None)
    if value is None or callable(value):
        return value
    if isinstance(value, list | tuple) and value:
        delays = [_read_delay(item) for item in value]
        if all(delay is not None and delay >= 0 for delay in delays):
            return tuple(delay for delay in delays if delay is not None)
    root.reject_value("BACKOFF", value, "Use a list of delays in seconds, a callable, or None.")
    return None


def _read_delay(value: object) -> float | None:
    with suppress(parsing.ParseError):
        return as_seconds(parsing.parse_duration(value) if isinstance(value, str) else value)
    return None


def _read_encryption_keys(root: Section) -> tuple[bytes | Callable[[], bytes], ...]:
    value = root.values.get("ENCRYPTION_KEYS", ())
    if not isinstance(value, list | tuple):
        root.reject("ENCRYPTION_KEYS", "must be a list", "List the keys, newest first.", code="E012")
        return ()
    for index, key in enumerate(value):
        # Never include the key in the message.
        if not callable(key) and not (isinstance(key, bytes) and len(key) == 32):
            root.reject(
                "ENCRYPTION_KEYS", f"has a key at index {index} that is neither 32 bytes nor a callable",
                "Generate keys with secrets.token_bytes(32). Keep them out of source code.", code="E012",
            )  # fmt: skip
            return ()
    return tuple(value)


def _check_intervals(root: Section, config: Settings) -> None:
    """Report polling intervals and timeouts that are valid individually but cannot work together."""
    if config.busy_poll > config.idle_poll:
        root.reject(
            "BUSY_POLL", f"({config.busy_poll:g} s) must not exceed IDLE_POLL ({config.idle_poll:g} s)",
            "Decrease BUSY_POLL or increase IDLE_POLL.", code="E008",
        )  # fmt: skip
    if config.lease_ttl / 3 < config.busy_poll * 2:
        root.reject(
            "LEASE_TTL", f"({config.lease_ttl:g} s) must be at least six times BUSY_POLL",
            f"Set it to at least {config.busy_poll * 6:g} s, or decrease BUSY_POLL.", code="E008",
        )  # fmt: skip
    if config.idle_poll > config.lease_ttl:
        root.reject(
            "IDLE_POLL", f"({config.idle_poll:g} s) must not exceed LEASE_TTL ({config.lease_ttl:g} s)",
            "Decrease IDLE_POLL, so that reclaimed jobs restart promptly.", code="E008",
        )  # fmt: skip
    if config.backend == POSTGRES and config.postgres.statement_timeout < 1.0:
        root.reject(
            "STORAGE", f"has a statement_timeout that is too short ({config.postgres.statement_timeout:g} s)",
            "Set statement_timeout in OPTIONS to at least 1 second.", code="E008",
        )  # fmt: skip
