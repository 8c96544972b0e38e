"""Internal. Parsing and validation of the ``BELAY`` setting.

``get()`` is cached until ``setting_changed`` is sent, so ``override_settings()`` works. ``read()`` collects
problems instead of raising, so that the system checks can report them all at once.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Literal

from django.conf import settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string
from django.utils.timezone import get_default_timezone

from django_belay import parsing
from django_belay.conf import _default_journal, tenants
from django_belay.conf._alerts import AlertSettings as AlertSettings
from django_belay.conf._alerts import read_alerts
from django_belay.conf._celery import (
    MAX_JOURNAL_MESSAGE_BYTES,
    MAX_MESSAGE_BYTES,
    SHUTDOWN_GRACE_S,
    CelerySettings,
    read_celery,
)
from django_belay.conf._locale import capture_locale, restore_locale
from django_belay.conf.exception_paths import import_exception
from django_belay.contract import queue_opts
from django_belay.contract.admission import Limits
from django_belay.contract.notification import PokePolicy
from django_belay.engine.clock import Clock, SystemClock
from django_belay.engine.options import (
    NOTIFY_MODES,
    BaseSettings,
    MetaSource,
    QueueOptions,
    WorkerOptions,
)
from django_belay.exceptions import ConfigurationError
from django_belay.parsing.cron import CATCH_UP, to_expression
from django_belay.parsing.settings import Problem, Section, get_keys, setting
from django_belay.records.quotas import Quota
from django_belay.records.retention import RetentionPolicy
from django_belay.registry import registry
from django_belay.storage.base import CronRow

if TYPE_CHECKING:
    from django_belay.storage.journal.files.recovery import ReadBudgets

POSTGRES = "django_belay.storage.postgres"
JOURNAL = "django_belay.storage.journal"


def _read_listen_dsn(options: Section, key: str, default: None) -> str | None:
    """Validate ``listen_dsn`` early, because psycopg's parse errors can quote the password."""
    text = options.text(key, default)
    if text is None:
        return None
    try:
        from psycopg import ProgrammingError  # The journal backend must work without psycopg.
        from psycopg.conninfo import conninfo_to_dict
    except ImportError:
        return text  # A system check reports this.

    try:
        ports = str(conninfo_to_dict(text).get("port", "")).split(",")
    except ProgrammingError:
        ports = ["?"]
    if not all(port == "" or port.isdecimal() for port in ports):
        options.reject(
            key, "is not a valid connection string",
            'Use the form "host=db port=5432 dbname=shop", or a URL with percent-encoded credentials.',
        )  # fmt: skip
        return None
    return text


def _read_directory(options: Section, key: str, default: str) -> str:
    directory = options.values.get(key)
    if not directory or not (isinstance(directory, str) or hasattr(directory, "__fspath__")):
        options.reject(key, "is missing", 'Use a path such as BASE_DIR / "var/belay".', code="E005")
    return str(directory or default)


@dataclass(frozen=True, kw_only=True)
class PostgresOptions:
    """``STORAGE["OPTIONS"]`` for the PostgreSQL backend. Durations are in seconds."""

    database: str = setting("default", Section.text)
    listen_dsn: str | None = setting(None, _read_listen_dsn, secret=True)
    pool_size: int | None = setting(None, Section.integer, maximum=1_000)
    prepare: bool | Literal["always"] = setting(True, Section.flag_or, literal="always")
    statement_timeout: float = setting(30.0, Section.seconds, minimum=0.1)
    connect_timeout: float = setting(10.0, Section.seconds, minimum=1.0)


@dataclass(frozen=True, kw_only=True)
class JournalOptions:
    """``STORAGE["OPTIONS"]`` for the journal backend."""

    directory: str = setting("", _read_directory)
    profile: Literal["belay", "strict"] = setting("belay", Section.choice, allowed=("belay", "strict"))
    durability: Literal["sync", "write"] = setting("sync", Section.choice, allowed=("sync", "write"))
    validated_filesystem: bool = setting(False, Section.flag)
    segment_bytes: int | None = setting(None, Section.integer, minimum=16_777_352, maximum=2**30)
    max_state_bytes: int | None = setting(None, Section.integer, minimum=0, maximum=2**63 - 1)
    max_history_bytes: int | None = setting(None, Section.integer, minimum=0, maximum=2**63 - 1)
    # Lower limits could reject our own records, and a larger value would not fit in an RPC response.
    max_value_nodes: int = setting(100_000, Section.integer, minimum=100_000, maximum=3_000_000)
    max_value_depth: int = setting(64, Section.integer, minimum=64, maximum=240)
    open_timeout: float = setting(900.0, Section.seconds, minimum=1.0)
    auto_serve: bool = setting(True, Section.flag)
    dedicated_owner: bool = setting(False, Section.flag)
    index_database: str = setting("belay", Section.text)
    transaction_alias: str = setting("default", Section.text)

    @property
    def read_budgets(self) -> ReadBudgets:
        # A PostgreSQL project does not load the journal.
        from django_belay.storage.journal.files.recovery import ReadBudgets
        from django_belay.storage.journal.format.limits import ValueLimits

        values = ValueLimits(depth=self.max_value_depth, nodes=self.max_value_nodes)
        return ReadBudgets(values=values, deadline_s=self.open_timeout)


@dataclass(frozen=True, kw_only=True, repr=False)
class Settings(BaseSettings):
    """The parsed ``BELAY`` setting, with defaults applied."""

    backend: str
    postgres: PostgresOptions
    journal: JournalOptions | None
    is_default_journal: bool
    queues: Mapping[str, QueueOptions]
    named_queues: frozenset[str]  # Without the default queue, unless QUEUES names it.
    crons: Mapping[str, CronRow]
    autodiscover_tasks: bool
    celery: CelerySettings | None
    alerts: AlertSettings | None
    has_default_alerts: bool  # ALERTS is not set, so ``alerts`` is None without ADMINS.


KEYS = ("STORAGE", "QUEUES", "CRONS", "CELERY", "ALERTS", *get_keys(BaseSettings))


@lru_cache(maxsize=1)
def get() -> Settings:
    """Return the current settings, or raise a ``ConfigurationError`` that lists every invalid value."""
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
        get.cache_clear()
        poke_policy.cache_clear()
        meta_sources.cache_clear()
        clock.cache_clear()
    elif setting in ("ADMINS", "TIME_ZONE"):
        get.cache_clear()


setting_changed.connect(_clear_caches, dispatch_uid="django_belay.conf")


@lru_cache(maxsize=1)
def poke_policy() -> PokePolicy:
    """Return the policy for waking workers. The process shares one instance, which throttles the pokes."""
    config = get()
    by_queue = {name: queue.notify for name, queue in config.queues.items() if queue.notify is not None}
    return PokePolicy(mode=config.notify, by_queue=by_queue, interval=timedelta(seconds=config.busy_poll_s))


@lru_cache(maxsize=1)
def clock() -> Clock:
    """Return the clock configured by the ``CLOCK`` setting."""
    path = get().clock_path
    return SystemClock() if path is None else import_callable("CLOCK", path)()


@lru_cache(maxsize=1)
def meta_sources() -> tuple[MetaSource, ...]:
    """Return the ``META`` callables, whose results are merged into each new job's ``meta``."""
    sources = tuple(import_callable("META", path) for path in get().meta_paths)
    sources = (capture_locale, *sources) if get().carry_locale else sources
    return (tenants.capture_schema, *sources) if tenants.has_schemas() else sources


def worker_options() -> WorkerOptions:
    """Build the engine's options from the settings, importing the middleware.

    Raises:
        ConfigurationError: ``BELAY`` is invalid, or a dotted path cannot be imported.
    """
    config = get()
    middleware = tuple(import_callable("MIDDLEWARE", path) for path in config.middleware_paths)
    middleware = (restore_locale, *middleware) if config.carry_locale else middleware
    if tenants.has_schemas():
        from django_belay.conf.job_schemas import run_in_schema

        middleware = (run_in_schema, *middleware)
    values = {field.name: getattr(config, field.name) for field in fields(BaseSettings)}
    values["step_defaults"] = step_defaults(config)
    return WorkerOptions(
        **values,
        queues=served_queues(config),
        middleware=middleware,
        meta_sources=meta_sources(),
        naive_zone=None if settings.USE_TZ else get_default_timezone(),
    )


def step_defaults(config: Settings) -> dict[str, Any]:
    """Return ``STEP_DEFAULTS`` with its exception classes imported, or raise ``ConfigurationError``."""
    options = dict(config.step_defaults)
    for name in options.keys() & {"retry_on", "give_up_on"}:
        options[name] = tuple(
            import_exception('BELAY["STEP_DEFAULTS"]', one) if isinstance(one, str) else one
            for one in options[name]
        )
    return options


def served_queues(config: Settings) -> dict[str, QueueOptions]:
    """Return the queues that workers serve by default: ``QUEUES`` and those of extensions."""
    added = {
        name: QueueOptions(limit=limit, follows_concurrency=True)
        for extension in registry.extensions
        for name, limit in extension.get_queues().items()
        if name not in config.named_queues
    }
    return dict(sorted({**config.queues, **added}.items()) if added else config.queues)


def import_callable(key: str, path: str) -> Any:
    """Import the callable at ``path``, or raise a ``ConfigurationError`` that names the setting ``key``."""
    try:
        imported = import_string(path)
    except ImportError as error:
        raise ConfigurationError(f'BELAY["{key}"]: cannot import {path!r}: {error}') from error
    if not callable(imported):
        raise ConfigurationError(f'BELAY["{key}"]: {path!r} must be callable, got {type(imported).__name__}.')
    return imported


def read(raw: object) -> tuple[Settings, list[Problem]]:
    """Parse a ``BELAY`` value. Return the settings and a list of all problems found."""
    root = Section.root(raw)
    root.reject_unknown_keys(KEYS)
    storage = root.section("STORAGE")
    storage.reject_unknown_keys(("BACKEND", "OPTIONS"))
    is_default_journal = not storage.values and _default_journal.is_applicable()
    backend = JOURNAL if is_default_journal else _read_backend(storage)
    queues, celery = _read_queues(root), read_celery(root)
    postgres = _read_options(storage, PostgresOptions) if backend == POSTGRES else PostgresOptions()
    journal = _read_journal(storage) if backend == JOURNAL else None
    is_strict = journal is not None and journal.profile == "strict"
    has_default_alerts = "ALERTS" not in root.values and not is_strict
    defaults: dict[str, Any] = {"node_name": socket.gethostname() or "node"}
    if is_strict:  # That profile has no steps, stored logs or alerts, and cannot dismiss a failure.
        retention = RetentionPolicy(BaseSettings().retention_policy.periods)
        defaults |= {"step_defaults": {}, "job_logs": False, "retention_policy": retention}
    if celery:
        max_bytes = MAX_MESSAGE_BYTES if backend == POSTGRES else MAX_JOURNAL_MESSAGE_BYTES
        defaults |= {"shutdown_grace_s": SHUTDOWN_GRACE_S, "max_input_bytes": max_bytes}
    config = Settings(
        backend=backend,
        postgres=postgres,
        journal=journal,
        is_default_journal=is_default_journal,
        queues=queues,
        named_queues=frozenset(queues if "QUEUES" in root.values else ()),
        crons=_read_crons(root),
        is_max_attempts_set="MAX_ATTEMPTS" in root.values,
        max_timeout_grace_s=math.inf if "SHUTDOWN_GRACE" in root.values else BaseSettings().shutdown_grace_s,
        partitions={name: one.limits.partition for name, one in queues.items() if one.limits.partition},
        autodiscover_tasks="AUTODISCOVER" not in root.values,
        celery=celery,
        alerts=read_alerts(root, default=has_default_alerts and bool(settings.ADMINS)),
        has_default_alerts=has_default_alerts,
        **root.read(BaseSettings, **defaults),
    )
    config = replace(
        config, rates={name: tuple(map(_add_zone, quotas)) for name, quotas in config.rates.items()}
    )
    _check_intervals(root, config)
    if config.alerts and is_strict:
        root.reject(
            "ALERTS", 'needs signals, which the "strict" profile lacks', "Use the health view instead."
        )
    return config, root.problems


def _read_backend(storage: Section) -> str:
    value = storage.parse("BACKEND", parsing.clean, POSTGRES)
    if value in (POSTGRES, JOURNAL):
        return str(value)
    storage.reject_value("BACKEND", value, f"Use {POSTGRES!r} or {JOURNAL!r}.", code="E004")
    return POSTGRES


def _read_options[OptionsT](storage: Section, table: type[OptionsT]) -> OptionsT:
    options = storage.section("OPTIONS")
    options.reject_unknown_keys(get_keys(table), code="E005")
    return table(**options.read(table))


def _add_zone(quota: Quota) -> Quota:
    return replace(quota, timezone=quota.timezone or settings.TIME_ZONE or "UTC") if quota.is_cap else quota


def _read_journal(storage: Section) -> JournalOptions:
    if storage.values:
        return _read_options(storage, JournalOptions)
    # The default journal accepts any file system; check --deploy reports those that are not durable.
    path = _default_journal.directory()
    return JournalOptions(
        directory=path, durability=_default_journal.durability(path), validated_filesystem=True
    )


QUEUE_KEYS = (*queue_opts.KEYS, *queue_opts.SETTINGS_KEYS, "notify", "paused")
DEFAULT_LIMIT = (10, 10)


def _read_queues(root: Section) -> dict[str, QueueOptions]:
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
        queues[name] = _read_queue(
            entries.subsection(name, value if isinstance(value, Mapping) else {"limit": value})
        )
    for name, problem in queue_opts.reconcile({name: queue.limits for name, queue in queues.items()})[
        1
    ].items():
        entries.subsection(name, {}).reject("rate", problem.message, problem.hint)
    return queues


def _read_queue(options: Section) -> QueueOptions:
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
    minimum, maximum = opts.limit or DEFAULT_LIMIT
    weight = options.integer("weight", 1, maximum=queue_opts.MAX_WEIGHT) or 1
    return QueueOptions(
        limit=maximum,
        min_limit=minimum if minimum < maximum else None,
        limits=_read_partition_options(options, replace(opts.limits, weight=weight)),
        notify=options.choice("notify", "auto", NOTIFY_MODES) if "notify" in options.values else None,
        paused=options.flag("paused", False),
    )


def _read_partition_options(options: Section, limits: Limits) -> Limits:
    """Return a queue's limits with ``total_limit`` and ``fair`` added."""
    fair, total_limit = options.flag("fair", False), options.integer("total_limit", None)
    if options.values.get("partition") is None:
        message = "requires a 'partition'"
        if fair:
            options.reject("fair", message, "Name the key that takes turns, such as ('input', 'tenant').")
        if total_limit is not None:
            options.reject("total_limit", message, "To limit a queue without one, use 'global_limit'.")
    return limits if limits.partition is None else replace(limits, total_limit=total_limit, fair=fair)


MISSING_KIND = "?"  # Replaces a schedule's missing kind, which is reported as an error.
CRON_KEYS = ("expression", "kind", "input", "options", "timezone", "schema", "catch_up", "paused")


def _read_crons(root: Section) -> dict[str, CronRow]:
    entries = root.section("CRONS")
    crons = {}
    for name in entries.values:
        entry = entries.section(name)
        entry.reject_unknown_keys(CRON_KEYS)
        for key in ("expression", "kind"):
            if key not in entry.values:
                entry.reject(key, "is missing", "A schedule needs an expression and a kind.", code="E010")
        every = entry.values.get("expression")
        crons[str(name)] = CronRow(
            name=str(name),
            expression=(
                to_expression(every) if isinstance(every, timedelta) else entry.text("expression", "@daily")
            ),
            kind=entry.text("kind", MISSING_KIND),
            input=entry.section("input").values,
            opts=_read_cron_options(entry),
            timezone=_read_timezone(entry),
            catch_up=entry.choice("catch_up", "latest", CATCH_UP),
            paused=entry.flag("paused", False),
        )
    return crons


def _read_cron_options(entry: Section) -> dict[str, Any]:
    values = dict(entry.section("options").values)
    schema = entry.text("schema", None)
    if schema is not None:
        values = tenants.add_schema(values, schema)
    for key in ("priority", "max_attempts"):
        if isinstance(values.get(key), str):
            with suppress(parsing.ParseError):  # An invalid option disables only its own schedule.
                values[key] = parsing.parse_integer(values[key])
    return values


def _read_timezone(entry: Section) -> str | None:
    name = entry.text("timezone", None)
    with suppress(parsing.ParseError):  # An unknown time zone disables only its own schedule.
        return name and parsing.parse_zone(name).key
    return name


def _check_intervals(root: Section, config: Settings) -> None:
    """Report polling intervals and timeouts that are valid individually but cannot work together."""
    busy, idle, lease = config.busy_poll_s, config.idle_poll_s, config.lease_ttl_s
    reject = partial(root.reject, code="E008")
    if busy > idle:
        hint = "Decrease BUSY_POLL or increase IDLE_POLL."
        reject("BUSY_POLL", f"({busy:g} s) must not exceed IDLE_POLL ({idle:g} s)", hint)
    if lease / 3 < busy * 2:
        hint = f"Set it to at least {busy * 6:g} s, or decrease BUSY_POLL."
        reject("LEASE_TTL", f"({lease:g} s) must be at least six times BUSY_POLL", hint)
    if idle > lease:
        hint = "Decrease IDLE_POLL, so that reclaimed jobs restart promptly."
        reject("IDLE_POLL", f"({idle:g} s) must not exceed LEASE_TTL ({lease:g} s)", hint)
    if (timeout := config.postgres.statement_timeout) < 1.0:
        hint = "Set statement_timeout in OPTIONS to at least 1 second."
        reject("STORAGE", f"has a statement_timeout that is too short ({timeout:g} s)", hint)
