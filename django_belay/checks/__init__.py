"""Internal. System checks for the ``BELAY`` setting, the storage backend and the registered jobs.

Check ids are stable. E001 to E005, E008, E010 and E012 are detected by ``django_belay.conf``.
"""

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core import checks
from django.db import DatabaseError, connections, router
from django.db.models import ForeignObjectRel

from django_belay import conf, steps
from django_belay._api import discovery
from django_belay._api.cron_job import build_job, get_settings_schedules
from django_belay._api.rate_options import get_step_quotas
from django_belay._api.timezones import require_zone
from django_belay._compat.django import is_test_run
from django_belay._platform import IS_FOR_PRODUCTION
from django_belay.checks import _drivers
from django_belay.checks._callbacks import (
    check_call,
    check_failure_handler,
    check_handler_keys,
    check_options,
)
from django_belay.checks._decorators import check_decorators
from django_belay.conf import _default_journal, exception_paths, tenants
from django_belay.contract.admission import Limits
from django_belay.databases import ENGINE, INDEX, ROUTER
from django_belay.db import storage_for_client
from django_belay.engine.enqueueing.identity import is_undecided
from django_belay.exceptions import BelayError, ConfigurationError, InvalidCron, InvalidInput, PayloadTooLarge
from django_belay.inputs import return_codec
from django_belay.inspection.connection import index_connection
from django_belay.parsing import suggest
from django_belay.parsing.cron import find_zone, parse_schedule
from django_belay.parsing.cron.legacy import check_days
from django_belay.registry import JobDefinition, registry
from django_belay.utils.masking import mask_secrets

DATABASE_PATH = 'BELAY["STORAGE"]["OPTIONS"]["database"]'
MAX_KINDS_SHOWN = 3
#: The arguments of the functions that settings name.
_ARGUMENTS = {"MIDDLEWARE": ("context", "call_next"), "META": (), "CLOCK": (), "ALERTS": ("alert",)}
_UNFINISHED_SQL = "SELECT 1 FROM belay_jobs WHERE state NOT IN ('succeeded', 'failed', 'cancelled') LIMIT 1"


@checks.register("belay")
def check_belay(databases: Collection[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Check the settings and the jobs. Read the storage backend only if ``databases`` are given."""
    config, problems = conf.read(getattr(settings, "BELAY", {}))
    messages: list[checks.CheckMessage] = [
        checks.Error(f"{problem.path} {problem.message}.", hint=problem.hint, id=f"belay.{problem.code}")
        for problem in problems
    ]
    if config.backend == conf.POSTGRES:
        messages += _check_database(config.postgres.database)
        if tenants.is_installed():
            from django_belay.checks._tenants import check_tenants

            messages += check_tenants(config.postgres.database, databases or ())
        messages += _check_foreign_keys()
        messages += _check_leftover_journals()
        messages += _drivers.check_psycopg()
    if config.journal is not None:
        from django_belay.checks._journal import check_journal

        messages += check_journal(config.journal, is_default=config.is_default_journal)
        messages += _check_journal_index(config.journal)
    messages += _check_sqlite_transactions(config)
    messages += _drivers.check_isolation_levels()
    messages += _check_exception_paths(config)
    messages += _check_dotted_paths(config)
    messages += check_call('BELAY["BACKOFF"]', config.backoff, "attempt")
    if not config.has_default_alerts:
        messages += _check_alerts(config.alerts)
    for definition in registry:
        messages += _check_job(definition, config)
    messages += check_handler_keys(registry)
    messages += _check_steps(config)
    messages += _check_job_queues(config)
    messages += _check_chunk_queues()
    messages += _check_rate_resources(config)
    messages += _check_partitions(config)
    messages += _check_identity_meta(config)
    messages += _check_schedules(config)
    if not problems:
        messages += _check_schedule_jobs()
        messages += _check_overridden_schedules(config) if databases and not is_test_run() else []
    return messages


@checks.register("belay", deploy=True)
def check_belay_deployment(**_: Any) -> list[checks.CheckMessage]:
    """Report an unsuitable platform, or else the journal's durability risks, for ``check --deploy``."""
    config, _problems = conf.read(getattr(settings, "BELAY", {}))
    if not IS_FOR_PRODUCTION:
        # With PostgreSQL, the workers may run elsewhere, so ``--fail-level WARNING`` must pass.
        level = checks.INFO if config.journal is None else checks.WARNING
        message = "django_belay supports Windows for development, not for production."
        hint = "Run workers and journals on Linux. If this machine only enqueues jobs in PostgreSQL, silence this check."
        return [checks.CheckMessage(level, message, hint=hint, id="belay.W044")]
    if config.journal is None:
        return []
    from django_belay.checks._journal import check_deployment

    return list(check_deployment(config.journal, is_default=config.is_default_journal))


@checks.register("belay", deploy=True)
def check_default_alerts(**_: Any) -> list[checks.CheckMessage]:
    """Check the default alerts, for ``check --deploy``. Development doesn't need them."""
    config, _problems = conf.read(getattr(settings, "BELAY", {}))
    if not config.has_default_alerts:
        return []
    if config.alerts is not None:
        return list(_check_alerts(config.alerts))
    message = "Nobody gets alerts about problems with jobs, because ADMINS is empty."
    hint = (
        'Set ADMINS, or a "HANDLER" in BELAY["ALERTS"]. To do without alerts, set BELAY["ALERTS"] to False.'
    )
    return [checks.Warning(message, hint=hint, id="belay.W031")]


@checks.register(checks.Tags.urls)
def check_discovery(**_: Any) -> list[checks.CheckMessage]:
    """Report jobs that workers do not import. Not tagged "belay", because it loads the URLconf."""
    if isinstance(urlconf := getattr(settings, "ROOT_URLCONF", None), str) and urlconf:
        import_module(urlconf)  # registers the jobs that views import; checks run in any order
    return list(_check_undiscovered(conf.get_for_checks()))


def _check_sqlite_transactions(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    """Report deferred transactions, which ignore SQLite's busy timeout when they write after reading."""
    aliases = {"default", config.journal.transaction_alias if config.journal else "default"}
    for alias in sorted(aliases.intersection(connections)):
        if _default_journal.has_deferred_transactions(alias):
            yield checks.Warning(
                f"The SQLite database {alias!r} uses deferred transactions. While a job or enqueue() writes to it, "
                'requests and other jobs can fail with "database is locked". Restoring a backup can also lose '
                "jobs and signals that were sent outside a transaction.",
                hint='Add "transaction_mode": "IMMEDIATE" and "timeout": 30 to '
                f'DATABASES["{alias}"]["OPTIONS"].',
                id="belay.W015",
            )


def _check_undiscovered(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    loaded_by_worker = {path.rpartition(".")[0] for path in (*config.middleware_paths, *config.meta_paths)}
    for module in discovery.find_undiscovered():
        if (error := discovery.import_errors.get(module)) is not None:
            reason = mask_secrets(f"importing it at startup raised {type(error).__name__}: {error}")
            hint = "Fix the error. If you use nothing in this module, you can ignore this warning."
        elif module in loaded_by_worker:
            continue
        else:
            reason = "it is not imported at startup"
            hint = f"Import it from an installed app's {config.autodiscover}.py or from AppConfig.ready()."
        yield checks.Warning(
            f"Workers cannot run the jobs defined in {module}: {reason}.", hint=hint, id="belay.W017"
        )


def _check_database(alias: str) -> Iterator[checks.CheckMessage]:
    if alias not in connections:
        yield checks.Error(
            mask_secrets(f"{DATABASE_PATH} is {alias!r}, which is not in DATABASES."),  # may be a URL
            hint=f"Use one of these aliases: {', '.join(sorted(connections))}.",
            id="belay.E006",
        )
        return
    vendor = connections[alias].vendor
    if vendor != "postgresql":
        yield checks.Error(
            f"{DATABASE_PATH} must refer to a PostgreSQL database, but {alias!r} uses {vendor}.",
            hint="Use a PostgreSQL database, or set BACKEND to 'django_belay.storage.journal'.",
            id="belay.E007",
        )
    if alias != "default":
        yield checks.Warning(
            f"{DATABASE_PATH} is {alias!r}, so enqueueing is not atomic with writes to other databases.",
            hint="Use enqueue_on_commit() for jobs that depend on those writes, or silence this check.",
            id="belay.W001",
        )
        yield from _check_routing(alias, "but jobs are stored in", id="belay.W002")


def _check_routing(alias: str, expected: str, *, id: str) -> Iterator[checks.CheckMessage]:
    """Warn unless the models are read from ``alias``. ``expected`` introduces it in the message."""
    from django_belay.models import Job

    if (routed := router.db_for_read(Job)) != alias:
        hint = f"Add {ROUTER!r} to the front of DATABASE_ROUTERS."
        if ROUTER in settings.DATABASE_ROUTERS:
            hint = f"Move {ROUTER!r} to the front of DATABASE_ROUTERS. An earlier router overrides it."
        yield checks.Warning(
            f"Belay's models are routed to {routed!r}, {expected} {alias!r}.", hint=hint, id=id
        )


def _check_foreign_keys() -> Iterator[checks.CheckMessage]:
    """Report foreign key constraints that block pruning. The sweeper's SQL bypasses ``on_delete``."""
    from django_belay.models import Job

    for relation in Job._meta.get_fields(include_hidden=True):
        field = relation.field if isinstance(relation, ForeignObjectRel) else None
        if getattr(field, "db_constraint", False):
            yield checks.Warning(
                f"{field} has a foreign key constraint on Job, which prevents old jobs from being pruned.",
                hint="Set db_constraint=False on the field, and allow for the job having been deleted.",
                id="belay.W013",
            )


def _check_leftover_journals() -> Iterator[checks.CheckMessage]:
    """Report jobs that stayed in a default journal when the project moved to PostgreSQL.

    Look in the project's directory, because the settings no longer name the SQLite database.
    """
    for store in sorted(Path(getattr(settings, "BASE_DIR", "")).absolute().glob("*.belay/store")):
        if _may_have_unfinished_jobs(store):
            yield checks.Warning(
                f"Jobs are stored in PostgreSQL, so unfinished jobs left in {store.parent} will not run.",
                hint="To move them, run 'manage.py belay_journal export FILE' with the SQLite settings and "
                "'manage.py belay_journal import FILE' with these. Then delete the directory.",
                id="belay.W030",
            )


def _may_have_unfinished_jobs(store: Path) -> bool:
    """Query the index, because opening the store is slow. A missing or outdated index proves nothing."""
    import sqlite3  # A PostgreSQL project may run on a Python without it.

    index = store.with_name("index.sqlite3")
    try:
        indexed = max(file.stat().st_mtime for file in (index, *index.parent.glob("index.sqlite3-wal")))
        if any(segment.stat().st_mtime > indexed for segment in store.rglob("*.tay")):
            return True
        with closing(sqlite3.connect(f"{index.as_uri()}?mode=rw", uri=True)) as connection:
            return connection.execute(_UNFINISHED_SQL).fetchone() is not None
    except OSError, sqlite3.Error:
        return True


def _check_journal_index(journal: conf.JournalOptions) -> Iterator[checks.CheckMessage]:
    """Check access to the inspection index. Only the models and the admin need it; workers do not."""
    alias = journal.index_database
    settings_dict = index_connection(journal).settings_dict
    file = os.path.join(journal.directory, INDEX)
    if settings_dict["ENGINE"] != ENGINE or os.path.realpath(settings_dict["NAME"]) != os.path.realpath(file):
        yield checks.Warning(
            f"DATABASES[{alias!r}] must use {ENGINE} with the journal's index {file}, "
            f"but it uses {settings_dict['ENGINE']} with {settings_dict['NAME']}.",
            hint='Remove that entry, or set the journal option "index_database" to an unused alias.',
            id="belay.W011",
        )
    yield from _check_routing(alias, "not to the journal index", id="belay.W012")


def _check_exception_paths(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    """Check ``STEP_DEFAULTS``, and ``TASKS`` too, because workers do not run the checks of task backends."""
    paths = dict.fromkeys(path for job in registry for path in exception_paths.find_paths(job.options))
    loaders: list[Callable[[], object]] = [partial(conf.step_defaults, config), *(p.load for p in paths)]
    for load in loaders:
        try:
            load()
        except ConfigurationError as error:
            yield checks.Error(str(error), hint="Correct the dotted path, or remove it.", id="belay.E013")


def _check_dotted_paths(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    paths = [("MIDDLEWARE", path) for path in config.middleware_paths]
    paths += [("META", path) for path in config.meta_paths]
    if config.clock_path is not None:
        paths.append(("CLOCK", config.clock_path))
    if config.alerts is not None and config.alerts.handler_path is not None:
        paths.append(("ALERTS", config.alerts.handler_path))
    for key, path in paths:
        try:
            value = conf.import_callable(key, path)
        except ConfigurationError as error:
            yield checks.Error(str(error), hint="Correct the dotted path, or remove it.", id="belay.E013")
            continue
        yield from check_call(f'{path!r} in BELAY["{key}"]', value, *_ARGUMENTS[key])


def _check_alerts(alerts: conf.AlertSettings | None) -> Iterator[checks.CheckMessage]:
    if alerts is not None and alerts.handler_path is None and not settings.ADMINS:
        yield checks.Warning(
            'BELAY["ALERTS"] is on, but nobody gets the alerts because ADMINS is empty.',
            hint='Set ADMINS, or BELAY["ALERTS"]["HANDLER"].',
            id="belay.W031",
        )
    if alerts is not None and alerts.site_url is None:
        yield checks.Warning(
            "The links in alerts have no host, because ALLOWED_HOSTS has no domain name.",
            hint='Set "SITE_URL" in BELAY["ALERTS"], as in {"SITE_URL": "https://shop.example.org"}.',
            id="belay.W032",
        )


def _check_steps(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    for definition in steps.definitions:
        yield from check_call(f"The cost of step {definition.name!r}", definition.cost, "result")
        yield from check_call(
            f"The backoff of step {definition.name!r}", definition.retries.backoff, "attempt"
        )
        try:
            return_codec(definition.function)
        except ConfigurationError as error:
            yield checks.Error(str(error), hint="Annotate the step with a supported type.", id="belay.E014")
        try:
            if definition.rate is not None:
                get_step_quotas(definition, config.rates)
        except ConfigurationError as error:
            yield checks.Error(
                str(error), hint="The step cannot run until this is corrected.", id="belay.E024"
            )


def _check_job(definition: JobDefinition, config: conf.Settings) -> Iterator[checks.CheckMessage]:
    kind, options = definition.kind, definition.options
    try:
        definition.codec.compile()
    except ConfigurationError as error:
        yield checks.Error(str(error), hint="Annotate the parameters with supported types.", id="belay.E014")
    if options.encrypted and not config.encryption_keys:
        yield checks.Error(
            f'Job {kind!r} has encrypted=True, but BELAY["ENCRYPTION_KEYS"] is empty.',
            hint="Set it to a list of keys, newest first. Generate a key with secrets.token_bytes(32).",
            id="belay.E015",
        )
    if definition.extension is None:  # Another framework's task has no callable options.
        yield from check_options(definition)
        yield from check_decorators(definition)
        yield from _check_return_type(definition)
    if options.on_failure is not None and (handler := registry.find(options.on_failure)):
        yield from check_failure_handler(definition, handler)
    elif options.on_failure is not None:
        yield checks.Error(
            f"Job {kind!r} has on_failure={options.on_failure!r}, which is not a registered job.",
            hint="Set on_failure to a registered job or its kind.",
            id="belay.E016",
        )
    if options.retry_for and config.journal and config.journal.profile == "strict":
        yield checks.Error(
            f'Job {kind!r} has retry_for, but the "strict" profile cannot add attempts to a job.',
            hint="Use max_attempts instead.",
            id="belay.E070",
        )
    if definition.is_async and options.is_isolated:
        yield checks.Error(
            f'Async job {kind!r} cannot use isolation="process".',
            hint="Make the function synchronous, or remove the isolation option.",
            id="belay.E017",
        )


def _check_return_type(definition: JobDefinition) -> Iterator[checks.CheckMessage]:
    """Report an undefined name. A job whose typed result nobody reads is correct with one, so this is no error."""
    try:
        if definition.options.chunk is None:
            return_codec(definition.function)
    except ConfigurationError as error:
        cause: BaseException | None = error
        while isinstance(cause, ConfigurationError):
            cause = cause.__context__
        if isinstance(cause, NameError):
            hint = f"Until then, a job that calls {definition.kind!r} is frozen, and typed_result() fails."
            yield checks.Warning(str(error), hint=hint, id="belay.W053")


def _check_job_queues(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    jobs = [definition for definition in registry if definition.extension is None]
    for queue, queue_jobs in sorted(_group_by_queue(jobs).items()):
        kinds = sorted(definition.kind for definition in queue_jobs)
        shown = ", ".join(map(repr, kinds[:MAX_KINDS_SHOWN]))
        more = f" and {len(kinds) - MAX_KINDS_SHOWN} more" if len(kinds) > MAX_KINDS_SHOWN else ""
        yield from _check_queue_exists(f"{'job' if len(kinds) == 1 else 'jobs'} {shown}{more}", queue, config)


def _group_by_queue(definitions: Iterable[JobDefinition]) -> dict[str, list[JobDefinition]]:
    by_queue: dict[str, list[JobDefinition]] = {}
    for definition in definitions:
        by_queue.setdefault(definition.options.queue, []).append(definition)
    return by_queue


def _check_queue_exists(used_by: str, queue: str, config: conf.Settings) -> Iterator[checks.CheckMessage]:
    if queue not in (served := conf.served_queues(config)):
        match = suggest(queue, served)
        yield checks.Warning(
            f'Queue {queue!r} is used by {used_by}, but is not in BELAY["QUEUES"].',
            hint=("" if match is None else f"Did you mean {match!r}? ")
            + f'Add it to BELAY["QUEUES"], or run belay_worker with --queue {queue}.',
            id="belay.W003",
        )


def _check_chunk_queues() -> Iterator[checks.CheckMessage]:
    """Report chunk jobs that share a queue. Other jobs would be delayed while a chunk fills."""
    for queue, queue_jobs in _group_by_queue(registry).items():
        chunked = [definition for definition in queue_jobs if definition.options.chunk is not None]
        if chunked and len(queue_jobs) > 1:
            kinds = ", ".join(sorted(definition.kind for definition in queue_jobs))
            yield checks.Error(
                f"Chunk job {chunked[0].kind!r} cannot share a queue, but {queue!r} is used by {kinds}.",
                hint="Move the chunk job to a dedicated queue.",
                id="belay.E018",
            )


def _check_rate_resources(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    """Report rate limits that share a resource but not a period, because they are counted separately."""
    first_by_resource: dict[str, tuple[str, int]] = {}
    for queue, options in config.queues.items():
        rate = options.limits.rate
        if rate is None or rate.resource is None:
            continue
        name, period_s = first_by_resource.setdefault(rate.resource, (queue, rate.period_s))
        if rate.period_s != period_s:
            yield checks.Error(
                f"Queues {name!r} and {queue!r} limit the resource {rate.resource!r} over different "
                f"periods ({period_s} s and {rate.period_s} s), so their usage is counted separately.",
                hint="Use the same period to share the limit, or different resource names to keep two limits.",
                id="belay.E064",
            )


def _check_partitions(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    """Report partitions by argument that do not give each value one limit. A queue's jobs must be known."""
    for queue, jobs in _group_by_queue(registry).items():
        if (partition := config.partitions.get(queue)) is None or partition.column != "input":
            continue
        matching = [job for job in jobs if _takes_argument(job, partition.key)]
        if not matching:
            yield checks.Warning(
                f"The partition of queue {queue!r} is the argument {partition.key!r}, which none of its jobs "
                "has, so they all share one limit.",
                hint="Correct the name, or silence this check if using(queue=…) or another SDK adds such jobs.",
                id="belay.W034",
            )
        elif len({bool(job.options.encrypted) for job in matching}) > 1 and _has_key_limit(
            config.queues[queue].limits
        ):
            yield checks.Error(
                f"Queue {queue!r} has encrypted and plain jobs, so each value of {partition.key!r} gets two limits.",
                hint="Encrypt all of its jobs that have this argument, or partition by a key of meta.",
                id="belay.E035",
            )


def _has_key_limit(limits: Limits) -> bool:
    return not limits.fair or limits.global_limit is not None or bool(limits.rate and limits.rate.per_key)


def _takes_argument(definition: JobDefinition, name: str) -> bool:
    parameters = definition.codec.call_signature.parameters.values()
    return any(one.name == name or one.kind is one.VAR_KEYWORD for one in parameters)


def _check_identity_meta(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    """Report the enqueues that would be refused, as far as the jobs declare their keys."""
    jobs = registry if is_undecided(config) else ()
    keyed = (job for job in jobs if job.options.unique or job.options.debounce or job.options.serial)
    if job := next(keyed, None):
        yield checks.Error(
            f'Job {job.kind!r} has a key and BELAY["META"] is set, but IDENTITY_META is not.',
            hint='Set BELAY["IDENTITY_META"] to the keys of meta that identify a tenant, such as ["tenant"], or to [].',
            id="belay.E036",
        )


def _check_schedules(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    for cron in config.crons.values():
        zone = partial(require_zone, cron.expression, cron.timezone)
        invalid = list(
            _check_schedule_value(cron.name, "expression", partial(parse_schedule, cron.expression))
        )
        yield from invalid or _check_schedule_value(cron.name, "timezone", zone)
        yield from _check_schedule_value(cron.name, "expression", partial(check_days, cron.expression))
        yield from _check_schedule_value(cron.name, "timezone", partial(find_zone, cron.timezone))
        if cron.kind not in registry and cron.kind != conf.MISSING_KIND:
            yield checks.Warning(
                f'BELAY["CRONS"]["{cron.name}"]["kind"] is {cron.kind!r}, which is not a registered job.',
                hint="Correct the kind, or silence this check if another Belay SDK runs the job. That "
                "SDK's defaults do not apply: set the queue in options. The input is not encrypted.",
                id="belay.W004",
            )
        elif isinstance(queue := cron.opts.get("queue"), str):
            yield from _check_queue_exists(f"schedule {cron.name!r}", queue, config)


def _check_schedule_jobs() -> Iterator[checks.CheckMessage]:
    """Report schedules whose job cannot be built from their input and options."""
    for entry in get_settings_schedules().values():
        if entry.name in conf.get().crons:
            build = partial(build_job, entry, conf.clock().now())
            yield from _check_schedule_value(entry.name, "options", build)


def _check_overridden_schedules(config: conf.Settings) -> Iterator[checks.CheckMessage]:
    if not config.crons or (config.journal and not Path(config.journal.directory, "store").is_dir()):
        return
    with suppress(BelayError, DatabaseError):  # "migrate" runs the checks before it creates the tables.
        for row in storage_for_client().storage.list_crons():
            if row.name in config.crons and not row.is_pause_row:
                yield checks.Warning(
                    f'A stored schedule overrides BELAY["CRONS"]["{row.name}"], so changes to that entry have '
                    "no effect. Earlier releases stored one whenever an entry was paused.",
                    hint=f"Run 'manage.py belay_cron delete {row.name}', or remove the entry.",
                    id="belay.W042",
                )


def _check_schedule_value(
    name: str, key: str, validate: Callable[[], object]
) -> Iterator[checks.CheckMessage]:
    try:
        validate()
        return
    except (InvalidInput, PayloadTooLarge) as error:
        key, message, hint = "input", str(error), "Set input to a dictionary of the job's keyword arguments."
    except InvalidCron as error:
        message, hint = str(error), "Correct the value, or remove the schedule."
    except BelayError:
        return  # Reported by the job's own checks, for example a missing encryption key.
    except Exception as error:  # Raised by a callable job option, such as unique=.
        key, message = "input", f"{type(error).__name__}: {error}"
        hint = "Correct the input or the job's callable options."
    message = message.removeprefix(f"{key}: ")
    yield checks.Error(f'BELAY["CRONS"]["{name}"]["{key}"]: {message}', hint=hint, id="belay.E011")
