"""The modules and types that the methods of ``ctx`` use. They reach them through ``engine/caller/boundary.py``."""

from django_belay.engine.durable import pools
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.children import child_calls, child_jobs, child_waits
from django_belay.engine.durable.compensations import compensations, undo
from django_belay.engine.durable.concurrency import blocking
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history import steps
from django_belay.engine.durable.short_calls import continuation, events, recorded_time
from django_belay.engine.durable.step_calls import named_steps
from django_belay.engine.durable.waits import messages, races, signal_waits, timers
from django_belay.engine.durable.waits.waiting import wait_for, wait_for_async
from django_belay.engine.limits import debits
from django_belay.engine.logs import log_capture
from django_belay.engine.services import Services

__all__ = [
    "DurableRun",
    "Services",
    "blocking",
    "child_calls",
    "child_jobs",
    "child_waits",
    "compensations",
    "continuation",
    "debits",
    "events",
    "log_capture",
    "messages",
    "named_steps",
    "path_checks",
    "pools",
    "races",
    "recorded_time",
    "signal_waits",
    "steps",
    "timers",
    "undo",
    "wait_for",
    "wait_for_async",
]
