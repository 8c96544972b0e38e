"""System checks that name the Celery options which the bridge does not honor."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from fnmatch import fnmatchcase

from celery import Celery, Task, signals
from django.apps import apps
from django.conf import settings
from django.core import checks, mail
from django.db import DatabaseError
from kombu.common import Broadcast
from kombu.serialization import prepare_accept_content

from django_belay import conf
from django_belay._compat.django import is_test_run
from django_belay.contrib.celery import _compat, beat, broker
from django_belay.contrib.celery.results import ResultBackend
from django_belay.contrib.celery.routing import find_default_queue, get_concurrency, get_settings, is_bridged
from django_belay.contrib.celery.worker import has_log_handlers
from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError
from django_belay.registry import registry
from django_belay.utils.masking import mask_secrets

#: The prefixes of the settings that Celery's broker connection, worker or beat applies.
REPLACED = (
    "beat_", "broker_", "control_", "event_", "worker_", "task_acks_on_", "task_compression", "task_protocol",
    "task_publish_retry", "task_send_sent_event", "task_default_delivery_mode", "task_default_queue_type",
    "task_create_missing_queue_type",
)  # fmt: skip
#: The settings with those prefixes that the bridge applies or reports elsewhere.
HONORED = (
    "beat_cron_starting_deadline", "beat_max_loop_interval", "beat_schedule", "beat_scheduler",
    "beat_sync_every", "broker_url", "broker_read_url",
    "broker_write_url", "worker_deduplicate_successful_tasks", "worker_disable_rate_limits",
    "worker_redirect_stdouts", "worker_redirect_stdouts_level",
    # Revocations are always stored, and no worker holds the tasks that are due later.
    "worker_state_db", "worker_eta_task_limit",
)  # fmt: skip
#: The values that ask for what the bridge always does.
ALWAYS_MET = {
    # A worker waits for its storage, and reconnects after any error.
    "broker_channel_error_retry": True,
    "broker_connection_retry_on_startup": True,
    # The bridge has no broker connection.
    "broker_heartbeat": 0,
    "broker_pool_limit": 0,
    "worker_detect_quorum_queues": False,
    "task_acks_on_failure": True,
    "task_acks_on_timeout": True,
    "task_default_delivery_mode": "persistent",
    # A claimed task that finds no free slot is released almost at once.
    "worker_disable_prefetch": True,
    "worker_enable_prefetch_count_reduction": False,
    "worker_prefetch_multiplier": 1,
    "worker_hijack_root_logger": False,
    "worker_log_color": False,
}
HONORED_BY_PROCESSES = ("worker_max_memory_per_child", "worker_max_tasks_per_child")
#: A check cannot tell whether the project reads an option, so it never advises removing one.
HARMLESS = (
    "It does not affect tasks, but your own code and its broker connections may need it. "
    "Silence this check once you have reviewed each of its warnings."
)
EQUIVALENTS = {
    "worker_concurrency": 'It limits each queue that is not in BELAY["QUEUES"] separately. '
    'To limit the total, set BELAY["CONCURRENCY"].',
    "worker_max_memory_per_child": "Use belay_worker --max-rss.",
    "worker_max_tasks_per_child": "Use belay_worker --max-jobs.",
    "worker_pool": 'Use BELAY["CELERY"]["ISOLATION"].',
    "worker_send_task_events": "Use the admin instead of Flower.",
    "worker_soft_shutdown_timeout": 'Use BELAY["SHUTDOWN_GRACE"].',
    "task_send_sent_event": "Use the admin instead of Flower.",
    "task_protocol": "Set it to 2. Tasks cannot be sent with protocol 1.",
    "result_expires": 'Use BELAY["RETENTION"] and BELAY["SIGNAL_TTL"].',
}
UNSENT_SIGNALS = (
    "beat_embedded_init", "heartbeat_sent", "task_received", "task_rejected", "task_unknown",
    "worker_before_create_process",
)  # fmt: skip
#: The task attributes that only Celery's worker reads, with the values that need no support.
TASK_ATTRIBUTES = {
    "Request": (Task.Request,),
    "Strategy": (Task.Strategy,),
    "acks_on_failure_or_timeout": (None, True),
    "acks_on_failure": (None, True),
    "acks_on_timeout": (None, True),
    "compression": (None,),
}
PICKLE = "application/x-python-serialize"
MAX_TASKS_SHOWN = 3
#: The task that sends a mail backend's messages. Other backends are reported when an alert enqueues a job.
MAIL_TASKS = {
    "djcelery_email.backends.CeleryEmailBackend": "djcelery_email_send_multiple",
    "post_office.EmailBackend": "post_office.tasks.send_queued_mail",
    "post_office.backends.EmailBackend": "post_office.tasks.send_queued_mail",
}


def check_bridge(
    app: Celery, import_error: Exception | None, *, reads_database: bool
) -> Iterator[checks.CheckMessage]:
    if import_error is not None:
        reason = mask_secrets(f"{type(import_error).__name__}: {import_error}")
        yield checks.Warning(
            f"Workers cannot start, because loading the Celery tasks raised {reason}",
            hint="Run belay_worker to see the traceback.",
            id="belay.W018",
        )
        return
    for subject, hint in [*_find_options(app), *_find_task_options(app), *_find_extensions(app)]:
        yield checks.Warning(f"The Celery bridge does not honor {subject}.", hint=hint, id="belay.W019")
    others = () if is_test_run() else broker.find_other_apps(app)  # Tests may have apps of their own.
    for name in sorted(set(others)):
        yield checks.Error(
            f"The Celery app {name!r} sends its tasks to a broker, so they do not become jobs.",
            hint=broker.OTHER_APP_HINT,
            id="belay.E037",
        )
    if app.conf.task_always_eager and not is_test_run():
        yield checks.Warning(
            "Celery's task_always_eager is on, so tasks run in the calling process and workers get none.",
            hint="Turn it off. If it depends on the broker URL, keep the URL, which is not used.",
            id="belay.W029",
        )
    for pattern in get_settings().tasks:
        if not any(fnmatchcase(name, pattern) for name in app.tasks):
            yield checks.Warning(
                f'BELAY["CELERY"]["TASKS"] contains {pattern!r}, which matches no task.',
                hint="Correct the name, or silence this check if another project defines the task.",
                id="belay.W022",
            )
    if get_settings().beat:
        yield from _check_scheduler(app)
        for problem in _find_schedule_problems(app, reads_database):
            yield checks.Warning(mask_secrets(problem), id="belay.W021")
    for name in ("accept_content", "result_accept_content"):
        if PICKLE in (prepare_accept_content(app.conf[name]) or ()):
            yield checks.Warning(
                f"Celery's {name} allows pickle, so anyone who can write jobs or results can run any code.",
                hint="Use the JSON serializer, and remove pickle once no stored task uses it.",
                id="belay.W020",
            )
    yield from _check_alert_mail(app)


def _check_alert_mail(app: Celery) -> Iterator[checks.CheckMessage]:
    """Report alerts that are mailed by a task which needs one of this project's workers."""
    alerts = conf.get_for_checks().alerts
    if alerts is None or alerts.handler_path is not None or not settings.ADMINS:
        return
    if (mailers := getattr(settings, "MAILERS", None)) is not None and hasattr(mail, "mailers"):  # Django 6.1
        setting, backend = 'MAILERS["default"]', mailers.get("default", {}).get("BACKEND")
    else:
        setting, backend = "EMAIL_BACKEND", getattr(settings, "EMAIL_BACKEND", None)
    task = MAIL_TASKS.get(str(backend))
    if task is None or task not in app.tasks or not is_bridged(task, find_default_queue(app, task)):
        return
    if (
        task.startswith("post_office.")
        and getattr(settings, "POST_OFFICE", {}).get("DEFAULT_PRIORITY") == "now"
    ):
        return
    yield checks.Warning(
        f"{setting} sends mail in the task {task!r}, so the alert that no workers are running waits for a worker.",
        hint='Set a "HANDLER" in BELAY["ALERTS"] that connects to the mail server directly. '
        'See "Send alerts past a mail queue" in the manual.',
        id="belay.W051",
    )


def _check_scheduler(app: Celery) -> Iterator[checks.CheckMessage]:
    try:
        _compat.import_scheduler(app)
    except Exception as error:
        reason = mask_secrets(f"{type(error).__name__}: {error}")
        yield checks.Error(
            f"Celery's beat_scheduler cannot be imported, so its periodic tasks would not run: {reason}",
            hint="Install the scheduler, or remove the setting to run only beat_schedule.",
            id="belay.E065",
        )


def _find_schedule_problems(app: Celery, reads_database: bool) -> Iterator[str]:
    yield from beat.find_problems(app)
    if reads_database and apps.is_installed("django_celery_beat") and not is_test_run():
        from django_belay.contrib.celery import beat_rows

        with suppress(BelayError, DatabaseError):  # "migrate" runs the checks before it creates the tables.
            if beat_rows.read_tasks():
                yield from beat_rows.find_problems(app, storage_for_client().storage.list_crons())


def _find_options(app: Celery) -> Iterator[tuple[str, str]]:
    prefixes: tuple[str, ...] = REPLACED
    if isinstance(app.backend, ResultBackend):
        prefixes += ("result_expires", "result_chord_expires", "result_failure_expires", "result_compression")
    honored = {*HONORED, *_find_met_options(app)}
    for name in sorted(_compat.changed_options(app)):
        is_still_used = get_settings().is_partial and name.startswith(("broker_", "beat_", "control_"))
        if name.startswith(prefixes) and name not in honored and not is_still_used:
            yield f"the setting {name}", EQUIVALENTS.get(name, HARMLESS)
    for name, queue in sorted(app.amqp.queues.items()):
        if not is_bridged("", name):
            continue
        if isinstance(queue, Broadcast) or getattr(queue.exchange, "type", "direct") != "direct":
            yield f"the exchange of queue {name!r}", "Each task is sent to one queue. Route it by queue name."
        for argument in sorted(set(queue.queue_arguments or ()) - {"x-max-priority", "x-queue-type"}):
            yield f"the argument {argument} of queue {name!r}", HARMLESS


def _find_met_options(app: Celery) -> Iterator[str]:
    """Yield the settings that ask for what the bridge does with this project's ``BELAY`` and ``LOGGING``."""
    config = conf.get_for_checks()
    has_processes = get_settings().isolation == "process"
    if has_processes:
        yield from HONORED_BY_PROCESSES
    queues = {name for extension in registry.extensions for name in extension.get_queues()}
    if (len(queues) == 1 and not queues & config.named_queues) or get_concurrency(app) == config.concurrency:
        yield "worker_concurrency"
    if not has_log_handlers():
        yield "worker_task_log_format"
    values = {
        **ALWAYS_MET,
        "worker_pool": "processes" if has_processes else "threads",
        "worker_soft_shutdown_timeout": config.shutdown_grace_s,
        "result_chord_expires": config.signal_ttl_s,
        "result_failure_expires": config.signal_ttl_s,
    }
    if config.retention_policy.get_period("succeeded") == config.signal_ttl:
        values["result_expires"] = config.signal_ttl_s
    for name, value in values.items():
        configured = app.conf.get(name)
        if (configured.total_seconds() if isinstance(configured, timedelta) else configured) == value:
            yield name


def _find_task_options(app: Celery) -> Iterator[tuple[str, str]]:
    tasks = [
        task for name, task in sorted(app.tasks.items()) if is_bridged(name, find_default_queue(app, name))
    ]
    for attribute, supported in TASK_ATTRIBUTES.items():
        if names := [task.name for task in tasks if getattr(task, attribute, supported[0]) not in supported]:
            more = f" and {len(names) - MAX_TASKS_SHOWN} more" if len(names) > MAX_TASKS_SHOWN else ""
            yield (
                f"the task option {attribute} of {', '.join(names[:MAX_TASKS_SHOWN])}{more}",
                'If these tasks depend on it, use BELAY["CELERY"]["TASKS"] to leave them on the broker.',
            )


def _find_extensions(app: Celery) -> Iterator[tuple[str, str]]:
    for name in UNSENT_SIGNALS:
        if _compat.has_project_receivers(getattr(signals, name)):
            yield (
                f"receivers of the signal {name}",
                "Use worker_init, worker_process_shutdown, task_prerun or AppConfig.ready().",
            )
    for name, steps in sorted(app.steps.items()):
        if not all(map(_compat.can_build_step, steps)):
            yield (
                f"the {name} bootsteps that start, stop or require another step",
                "Use the signals worker_ready and worker_shutdown, or belay_worker --alive-file.",
            )
