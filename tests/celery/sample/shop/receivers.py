"""Receivers of Celery's signals. They record events of the tasks whose names start with ``audited``."""

import os

from celery import signals

from shop.notes import audit, describe, note

#: The process in which each worker signal was last received.
PIDS = {}


def is_audited(name):
    return name.startswith("shop.tasks.audited")


@signals.worker_init.connect
def on_worker_init(**_):
    PIDS["worker_init"] = os.getpid()


@signals.worker_process_init.connect
def on_worker_process_init(**_):
    PIDS["worker_process_init"] = os.getpid()


@signals.before_task_publish.connect
def on_before_publish(sender, headers, body, routing_key, **_):
    if is_audited(sender):
        headers["trace"] = "added by a receiver"
        note(f"{headers['id']}.published", ["before_task_publish", sender, body[0], routing_key])


@signals.after_task_publish.connect
def on_after_publish(sender, headers, body, routing_key, **_):
    if is_audited(sender):
        note(f"{headers['id']}.published", ["after_task_publish", sender, body[0], routing_key])


@signals.task_received.connect
def on_received(request, **_):
    if is_audited(request.name):
        note(f"{request.id}.received", [request.name, request.args])


@signals.task_prerun.connect
def on_prerun(sender, args, **_):
    if is_audited(sender.name):
        audit(sender.request, ["task_prerun", args])


@signals.task_success.connect
def on_success(sender, result, **_):
    if is_audited(sender.name):
        audit(sender.request, ["task_success", result])


@signals.task_retry.connect
def on_retry(sender, request, reason, **_):
    if is_audited(sender.name):
        audit(request, ["task_retry", describe(reason.exc)])


@signals.task_failure.connect
def on_failure(sender, task_id, exception, **_):
    if is_audited(sender.name):
        audit(sender.request, ["task_failure", describe(exception)])
        note(f"{task_id}.failed", type(exception).__name__)


@signals.task_postrun.connect
def on_postrun(sender, state, **_):
    if is_audited(sender.name):
        audit(sender.request, ["task_postrun", state])


@signals.task_revoked.connect
def on_revoked(sender, request, terminated, expired, **_):
    if is_audited(sender.name):
        note(f"{request.id}.revoked", {"terminated": bool(terminated), "expired": bool(expired)})
