"""Build the replies of ``inspect()`` from heartbeats and jobs. The processes of a node are one worker."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

from celery import Celery
from celery.worker import control
from django.db.models import Q

from django_belay import conf, failures
from django_belay._api import reach
from django_belay._api.results import poll_delays
from django_belay.contract.job import Job
from django_belay.contrib.celery.current import derive_task_id, find_job, with_storage
from django_belay.contrib.celery.message import Message, read_arguments
from django_belay.contrib.celery.routing import get_settings
from django_belay.engine.processes.liveness import get_worker_status
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.reserved import CELERY_TASK
from django_belay.registry import registry
from django_belay.storage.base import JobFilter, NodeRow

COMMANDS = ("ping", "active", "scheduled", "reserved", "registered", "active_queues", "stats", "query_task")


@dataclass(frozen=True, slots=True)
class Node:
    """A node's live processes. Each queue's waiting tasks are listed by one node, in ``listed_queues``."""

    name: str
    processes: list[NodeRow]
    listed_queues: set[str]


def find_workers(destination: Sequence[str] | None, *, timeout_s: float) -> dict[str, Node]:
    """Return the live workers by name, waiting up to ``timeout_s`` for one to appear."""
    for delay in poll_delays(timeout_s, first_s=0.1, last_s=0.5):
        if workers := _find_workers(destination):
            return workers
        time.sleep(delay)
    return {}


def _find_workers(destination: Sequence[str] | None) -> dict[str, Node]:
    nodes: dict[str, Node] = {}
    listed: set[str] = set()
    for row in with_storage(lambda storage: storage.list_nodes()):
        if get_worker_status(row, now=conf.clock().now()) in ("working", "draining"):
            node = nodes.setdefault(row.node, Node(f"belay@{row.node}", [], set()))
            node.processes.append(row)
            node.listed_queues.update(row.facts["queues"].keys() - listed)
            listed |= node.listed_queues
    # Once no Celery worker is left, a health check may keep asking for "celery@<host>".
    return {
        name: found
        for name in destination or [node.name for node in nodes.values()]
        if (found := nodes.get(name.partition("@")[2]))
        and (name == found.name or not get_settings().is_partial)
    }


def answer(app: Celery, node: Node, command: str, arguments: dict[str, Any]) -> Any:
    """Return a worker's reply to one of ``COMMANDS``."""
    match command:
        case "ping":
            return {"ok": "pong"}
        case "registered":
            registry.load()
            return control.registered(SimpleNamespace(app=app), **arguments)
        case "active_queues":
            known, names = app.amqp.queues, {name for row in node.processes for name in row.facts["queues"]}
            return [
                (known.get(name) or known.new_missing(name)).as_dict(recurse=True) for name in sorted(names)
            ]
        case "stats":
            return _build_stats(app, node)
        case "query_task":
            return _query_tasks(app, node, arguments["ids"])
    jobs = _find_jobs(app, node, command)
    tasks = [_describe(app, node, job, is_safe=bool(arguments.get("safe"))) for job in jobs]
    if command != "scheduled":
        return tasks
    return [
        {"eta": job.ready_at and job.ready_at.isoformat(), "priority": 6, "request": task}
        for job, task in zip(jobs, tasks, strict=True)
    ]


def _query_tasks(app: Celery, node: Node, task_ids: Sequence[object]) -> dict[str, list[Any]]:
    jobs = [with_storage(partial(find_job, task_id=str(task_id))) for task_id in task_ids]
    tasks = [
        (state, _describe(app, node, job, is_safe=False))
        for state in ("scheduled", "reserved", "active")  # In this order, a task that advances is not missed.
        for job in _find_jobs(app, node, state, pk__in=[job.id for job in jobs if job])
    ]
    return {task["id"]: [state, task] for state, task in tasks}


def _count_slots(node: Node) -> int:
    facts = [row.facts for row in node.processes]
    return sum(
        min(item.get("running", 0) + item.get("free", 0), sum(item["queues"].values())) for item in facts
    )


def _build_stats(app: Celery, node: Node) -> dict[str, Any]:
    rows, slots = node.processes, _count_slots(node)
    return {
        "total": {"*": sum(row.facts.get("ran", 0) for row in rows)},  # Heartbeats count all kinds together.
        "pid": rows[0].facts["pid"],
        "clock": "0",
        "uptime": round((conf.clock().now() - min(row.started_at for row in rows)).total_seconds()),
        "pool": {"max-concurrency": slots, "processes": [row.facts["pid"] for row in rows]},
        "prefetch_count": slots * app.conf.worker_prefetch_multiplier,
        "broker": {"transport": "belay"},
        "rusage": "N/A",
    }


def _read_jobs() -> Any:
    registry.load()
    wait_for_index()
    return reach.narrow_queryset(failures.stored_jobs())


def find_due_tasks(app: Celery, queue: str) -> Any:
    """Return a queryset of the tasks that a broker's queue would hold, even if this project lacks their code."""
    rows = _read_jobs().filter(state="ready", queue=queue, ready_at__lte=conf.clock().now())
    return rows.filter(Q(kind__in=list(app.tasks)) | Q(unique_key__startswith=CELERY_TASK))


def _find_jobs(app: Celery, node: Node, command: str, **filters: Any) -> list[Job]:
    rows, now = _read_jobs().filter(kind__in=list(app.tasks), **filters), conf.clock().now()
    waiting = rows.filter(state="ready", queue__in=node.listed_queues).values_list("pk", flat=True)
    if command == "active":
        holders = tuple(f"{row.incarnation}:" for row in node.processes)
        running = rows.filter(state="running").values_list("pk", "leased_by")
        ids = [pk for pk, holder in running if (holder or "").startswith(holders)]
    elif command == "scheduled":
        ids = list(waiting.filter(ready_at__gt=now))
    else:  # Workers reserve tasks only briefly, so list those that Celery would have prefetched.
        due = waiting.filter(ready_at__lte=now).order_by("priority", "ready_at")
        ids = list(due[: _count_slots(node) * (app.conf.worker_prefetch_multiplier or 1)])
    return with_storage(lambda storage: storage.list_jobs(JobFilter(ids=ids), limit=len(ids) or 1))[::-1]


def _describe(app: Celery, node: Node, job: Job, *, is_safe: bool) -> dict[str, Any]:
    request, is_running = read_request(app, job), job.state == "running"
    pids = (row.facts["pid"] for row in node.processes if f"{row.incarnation}:" in (job.leased_by or ""))
    return {
        "id": request["id"],
        "name": request.get("shadow") or job.kind,
        **{
            name: request.get(f"{name}repr", repr(request[name])) if is_safe else request[name]
            for name in ("args", "kwargs")
        },
        "type": job.kind,
        "hostname": node.name,
        "time_start": job.started_at.timestamp() if is_running and job.started_at else None,
        "acknowledged": is_running,
        "delivery_info": request["delivery_info"],
        "worker_pid": next(pids, None),
    }


def read_request(app: Celery, job: Job) -> dict[str, Any]:
    """Return the attributes of ``task.request`` for the call that created a job."""
    if (message := Message.from_json(job.input.get("message"))) is not None:
        return message.to_request(app, hostname="", queue=job.queue, is_redelivered=False)
    defaults = {"args": [], "kwargs": {}, "delivery_info": {"exchange": "", "routing_key": job.queue}}
    return {**defaults, **read_arguments(app, job.input), "id": derive_task_id(job)}
