"""System checks of the ``BELAY`` setting, the database it names, and the registered jobs.

Every message says what was found and its hint how to mend it. Ids never change:
``belay.E001`` to ``E005``, ``E008``, ``E010``, ``E012`` come from :mod:`django_belay.conf`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from importlib import import_module
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.db import connections, router
from django.db.models import ForeignObjectRel

from django_belay import conf
from django_belay._api import discovery
from django_belay._api.cron_job import build_job, settings_entries
from django_belay.conf import _default_journal
from django_belay.conf._reader import Problem
from django_belay.contract.cron import find_zone, parse_schedule
from django_belay.contract.masking import mask_secrets
from django_belay.databases import ENGINE, INDEX, ROUTER
from django_belay.exceptions import BelayError, ConfigurationError, InvalidCron, InvalidInput, PayloadTooLarge
from django_belay.inspection.connection import index_connection
from django_belay.registry import JobDefinition, registry

DATABASE_PATH = 'BELAY["STORAGE"]["OPTIONS"]["database"]'
#: Of jobs that share a fault, so many are named.
NAMED = 3


@checks.register("belay")
def check_belay(app_configs: Sequence[AppConfig] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Everything that can be known without asking a database."""
    found, problems = conf.read(getattr(settings, "BELAY", {}))
    messages: list[checks.CheckMessage] = [_error(problem) for problem in problems]
    if found.backend == conf.POSTGRES:
        messages += _database(found.postgres.database)
        messages += _references()
    if found.journal is not None:
        messages += _check_journal(found.journal, is_default=found.is_default_journal)
    messages += _sqlite_transactions(found)
    messages += _paths(found)
    for definition in registry:
        messages += _job(definition, found)
    messages += _job_queues(registry, found)
    messages += _chunk_queues(registry)
    messages += _resources(found)
    messages += _crons(found)
    if not problems:
        messages += _cron_jobs()
    return messages


@checks.register("belay", deploy=True)
def check_belay_deployment(
    app_configs: Sequence[AppConfig] | None = None, **_: Any
) -> list[checks.CheckMessage]:
    """What to know before a deployment."""
    found, _problems = conf.read(getattr(settings, "BELAY", {}))
    if found.journal is None or not _default_journal.is_supported():
        return []
    from django_belay.checks._journal import check_default_durability, check_window

    messages = list(check_window(found.journal))
    if found.is_default_journal:
        messages += check_default_durability(found.journal)
    return messages


@checks.register(checks.Tags.urls)
def check_discovery(app_configs: Sequence[AppConfig] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Report jobs that workers do not import. Not tagged "belay": workers must not load the URLconf."""
    if isinstance(urlconf := getattr(settings, "ROOT_URLCONF", None), str) and urlconf:
        import_module(urlconf)  # registers the jobs that views import; checks run in any order
    return list(_undiscovered(conf.get_for_checks()))


def _check_journal(journal: conf.JournalOptions, *, is_default: bool) -> Iterator[checks.CheckMessage]:
    if not _default_journal.is_supported():
        yield checks.Error(
            "The journal backend needs a POSIX system such as Linux or macOS.",
            hint="Use PostgreSQL, or run the project in WSL or a Linux container.",
            id="belay.E023",
        )
        return
    from django_belay.checks._journal import check_journal  # cannot be imported on Windows

    yield from check_journal(journal, is_default=is_default)
    yield from _journal_index(journal)


def _sqlite_transactions(found: conf.Settings) -> Iterator[checks.CheckMessage]:
    """SQLite ignores its busy timeout when a deferred transaction that has read tries to write."""
    aliases = {"default", found.journal.transaction_alias if found.journal else "default"}
    for alias in sorted(aliases.intersection(connections)):
        mode = str(connections[alias].settings_dict["OPTIONS"].get("transaction_mode")).upper()
        if _default_journal.sqlite_file(alias) and mode not in ("IMMEDIATE", "EXCLUSIVE"):
            yield checks.Warning(
                f"The SQLite database {alias!r} uses deferred transactions. While a job writes to it, "
                'requests and other jobs can fail with "database is locked".',
                hint=f'Add "transaction_mode": "IMMEDIATE" and "timeout": 30 to DATABASES["{alias}"]["OPTIONS"].',
                id="belay.W015",
            )


def _undiscovered(found: conf.Settings) -> Iterator[checks.CheckMessage]:
    loaded_by_worker = {path.rpartition(".")[0] for path in (*found.middleware, *found.meta)}
    for module in discovery.find_undiscovered():
        if (error := discovery.import_errors.get(module)) is not None:
            reason = mask_secrets(f"importing it at startup raised {type(error).__name__}: {error}")
            hint = "Fix the error, or delete the module if it is unused."
        elif module in loaded_by_worker:
            continue
        else:
            reason = "it is not imported at startup"
            hint = f"Import it from an installed app's {found.autodiscover}.py or from AppConfig.ready()."
        yield checks.Warning(
            f"Workers cannot run the jobs defined in {module}: {reason}.", hint=hint, id="belay.W017"
        )


def _error(problem: Problem) -> checks.Error:
    return checks.Error(f"{problem.path} {problem.message}.", hint=problem.hint, id=f"belay.{problem.code}")


def _database(alias: str) -> Iterator[checks.CheckMessage]:
    if alias not in connections:
        yield checks.Error(
            mask_secrets(f"{DATABASE_PATH} is {alias!r}, which DATABASES does not have."),  # it may be a URL
            hint=f"Name one of {', '.join(sorted(connections))}.",
            id="belay.E006",
        )
        return
    vendor = connections[alias].vendor
    if vendor != "postgresql":
        yield checks.Error(
            f"{DATABASE_PATH} is {alias!r}, a database of {vendor}.",
            hint="Name a PostgreSQL database, or set BACKEND to 'django_belay.storage.journal'.",
            id="belay.E007",
        )
    if alias != "default":
        yield from _second_database(alias)


def _second_database(alias: str) -> Iterator[checks.CheckMessage]:
    yield checks.Warning(
        f"{DATABASE_PATH} is {alias!r}: enqueueing does not commit with the rows of other databases.",
        hint="Use enqueue_on_commit() for jobs about them, or silence this check.",
        id="belay.W001",
    )
    from django_belay.models import Job

    if router.db_for_read(Job) != alias:
        yield checks.Warning(
            f"the models of belay are read from {router.db_for_read(Job)!r}, the jobs stand in {alias!r}.",
            hint=_router_hint(),
            id="belay.W002",
        )


def _router_hint() -> str:
    if ROUTER in settings.DATABASE_ROUTERS:
        return f"Move {ROUTER!r} to the front of DATABASE_ROUTERS: one before it has taken these models."
    return f"Add {ROUTER!r} to the front of DATABASE_ROUTERS."


def _references() -> Iterator[checks.CheckMessage]:
    """Foreign keys that would keep jobs past their retention: the sweeper deletes rows, not objects."""
    from django_belay.models import Job

    for relation in Job._meta.get_fields(include_hidden=True):
        field = relation.field if isinstance(relation, ForeignObjectRel) else None
        if getattr(field, "db_constraint", False):
            yield checks.Warning(
                f"{field} refers to a job with a constraint: the job cannot be deleted when its retention is over.",
                hint="Give the field db_constraint=False; its job may be gone one day.",
                id="belay.W013",
            )


def _journal_index(journal: conf.JournalOptions) -> Iterator[checks.CheckMessage]:
    """What the models and the admin need: jobs run without it."""
    alias = journal.index_database
    settings_dict = index_connection(journal).settings_dict
    file = os.path.join(journal.directory, INDEX)
    if settings_dict["ENGINE"] != ENGINE or os.path.realpath(settings_dict["NAME"]) != os.path.realpath(file):
        yield checks.Warning(
            f"DATABASES[{alias!r}] is {settings_dict['NAME']} by {settings_dict['ENGINE']}; the journal's "
            f"index is {file}.",
            hint='Remove that entry, or set the journal option "index_database" to an unused alias.',
            id="belay.W011",
        )
    from django_belay.models import Job

    if router.db_for_read(Job) != alias:
        yield checks.Warning(
            f"the models of belay are read from {router.db_for_read(Job)!r}, the journal's index is {alias!r}.",
            hint=_router_hint(),
            id="belay.W012",
        )


def _paths(found: conf.Settings) -> Iterator[checks.CheckMessage]:
    """Dotted paths that lead nowhere."""
    named = [("MIDDLEWARE", path) for path in found.middleware] + [("META", path) for path in found.meta]
    if found.clock is not None:
        named.append(("CLOCK", found.clock))
    for key, path in named:
        try:
            conf.load(key, path)
        except ConfigurationError as error:
            yield checks.Error(str(error), hint="Correct the dotted path, or remove it.", id="belay.E013")


def _job(definition: JobDefinition, found: conf.Settings) -> Iterator[checks.CheckMessage]:
    kind, options = definition.kind, definition.options
    try:
        definition.codec.compile()
    except ConfigurationError as error:
        yield checks.Error(str(error), hint="Annotate with types that an input can hold.", id="belay.E014")
    if options.encrypted and not found.encryption_keys:
        yield checks.Error(
            f'job {kind!r} has encrypted=True, and BELAY["ENCRYPTION_KEYS"] is empty.',
            hint="Give a list of 32-byte keys, newest first; secrets.token_bytes(32) makes one.",
            id="belay.E015",
        )
    if options.on_failure is not None and options.on_failure not in registry:
        yield checks.Error(
            f"job {kind!r} has on_failure={options.on_failure!r}, and no job is registered under it.",
            hint="Give a registered job or its kind.",
            id="belay.E016",
        )
    if definition.is_async and options.is_isolated:
        yield checks.Error(
            f'job {kind!r} is async and has isolation="process".',
            hint="Make it an ordinary function, or leave isolation out.",
            id="belay.E017",
        )


def _job_queues(definitions: Iterable[JobDefinition], found: conf.Settings) -> Iterator[checks.CheckMessage]:
    for queue, sharing in sorted(_by_queue(definitions).items()):
        kinds = sorted(definition.kind for definition in sharing)
        if len(kinds) == 1:
            yield from _queue(f"job {kinds[0]!r} is", queue, found)
            continue
        more = f" and {len(kinds) - NAMED} more" if len(kinds) > NAMED else ""
        yield from _queue(f"jobs {', '.join(map(repr, kinds[:NAMED]))}{more} are", queue, found)


def _by_queue(definitions: Iterable[JobDefinition]) -> dict[str, list[JobDefinition]]:
    by_queue: dict[str, list[JobDefinition]] = {}
    for definition in definitions:
        by_queue.setdefault(definition.options.queue, []).append(definition)
    return by_queue


def _queue(subject: str, queue: str, found: conf.Settings) -> Iterator[checks.CheckMessage]:
    """``subject`` ends in its verb."""
    if queue not in found.queues:
        yield checks.Warning(
            f'{subject} for queue {queue!r}, which BELAY["QUEUES"] does not have.',
            hint=f'Add it to BELAY["QUEUES"], or see that a worker runs with --queue {queue}.',
            id="belay.W003",
        )


def _chunk_queues(definitions: Iterable[JobDefinition]) -> Iterator[checks.CheckMessage]:
    """A chunk kind has its queue alone: rows of others would wait for its gathering (rule 12)."""
    for queue, sharing in _by_queue(definitions).items():
        chunked = [definition for definition in sharing if definition.options.chunk is not None]
        if chunked and len(sharing) > 1:
            kinds = ", ".join(sorted(definition.kind for definition in sharing))
            yield checks.Error(
                f"queue {queue!r} is shared by {kinds}, and {chunked[0].kind!r} takes its jobs in chunks.",
                hint="Give a chunk job a queue of its own.",
                id="belay.E018",
            )


def _resources(found: conf.Settings) -> Iterator[checks.CheckMessage]:
    """Rates over one resource that count in other windows: none sees what the others take."""
    first: dict[str, tuple[str, int]] = {}
    for queue in found.queues.values():
        rate = queue.limits.rate
        if rate is None or rate.resource is None:
            continue
        name, period_s = first.setdefault(rate.resource, (queue.name, rate.period_s))
        if rate.period_s != period_s:
            yield checks.Warning(
                f"queues {name!r} and {queue.name!r} share the resource {rate.resource!r} over {period_s} s and "
                f"{rate.period_s} s: neither rate counts what the other queue takes.",
                hint="Give every rate over a resource the same period.",
                id="belay.W014",
            )


def _crons(found: conf.Settings) -> Iterator[checks.CheckMessage]:
    for cron in found.crons.values():
        yield from _cron_fault(cron.name, "expression", partial(parse_schedule, cron.expression))
        yield from _cron_fault(cron.name, "timezone", partial(find_zone, cron.timezone))
        if cron.kind not in registry:
            yield checks.Warning(
                f'BELAY["CRONS"]["{cron.name}"]["kind"] is {cron.kind!r}, which no job is registered under.',
                hint="Correct it, unless it is another SDK's.",
                id="belay.W004",
            )
        elif isinstance(queue := cron.options.get("queue"), str):
            yield from _queue(f"schedule {cron.name!r} is", queue, found)


def _cron_jobs() -> Iterator[checks.CheckMessage]:
    """Entries whose job could not be made, every time its slot comes."""
    for entry in settings_entries().values():
        yield from _cron_fault(entry.name, "options", partial(build_job, entry, conf.clock().now()))


def _cron_fault(name: str, key: str, look: Callable[[], object]) -> Iterator[checks.CheckMessage]:
    try:
        look()
    except (InvalidInput, PayloadTooLarge) as error:
        yield _cron_error(name, "input", error, "Give the arguments that the job's function takes, by name.")
    except InvalidCron as error:
        yield _cron_error(name, key, error, "Correct it, or remove the entry.")
    except BelayError:
        pass  # a missing key, for one: said of the job itself
    except Exception as error:  # a callable of the job, as unique= may be
        yield _cron_error(name, "input", error, "Its job cannot be made of this input; correct one of them.")


def _cron_error(name: str, key: str, error: Exception, hint: str) -> checks.Error:
    found, _, mend = str(error).partition("; ")
    said = found if isinstance(error, BelayError) else f"{type(error).__name__}: {error}"
    if mend and not isinstance(error, InvalidInput):  # that begins with the function's name
        mend = mend[:1].upper() + mend[1:]
    return checks.Error(
        f'BELAY["CRONS"]["{name}"]["{key}"]: {said}{"" if said.endswith((".", "?")) else "."}',
        hint=mend or hint,
        id="belay.E011",
    )
