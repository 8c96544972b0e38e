"""Helpers that ``test_snapshot_plans.py`` shares with other test modules."""

from __future__ import annotations

import json
import re
from datetime import timedelta
from typing import Any

from django_belay.contract.admission import Partition
from django_belay.storage.postgres import sweeps
from django_belay.storage.postgres.bookmark import Bookmark, Floor, floor_params, mark_params
from django_belay.storage.postgres.partition import index_name
from django_belay.storage.postgres.statements import statement
from tests.behaviour.postgres.claim_plan_helpers import NOW, limited_params

PARTITION = Partition(column="input", key="t")
#: The IDs of two running jobs. Each has a key, ``get_key(ID)``, which sorts before the keys of all other jobs.
NEW, OLD = 1, 2
EARLIER = NOW - timedelta(hours=1)

# The line of OLD's rate limit has had many states. Its floor is above the waiters that have been woken.
WAITERS, WAITER, FLOOR = {"scope": f"$throttled:{OLD:032}"}, f"1{OLD:085}", f"1{0:085}"
LINE = {"due": 1, "floors": {"q": FLOOR}, "front": [WAITER]}

TYPE_DEFAULTS = {
    "bigint": 1, "int": 1, "float8": 1, "bool": False, "boolean": False, "text": "1", "bytea": b"1",
    "json": "[]", "jsonb": "[]", "timestamptz": NOW,
}  # fmt: skip
#: Values that differ from those of the same name in other statements.
OVERRIDES: dict[str, dict[str, Any]] = {
    "add_rollups": {"now": 0},
    "count_tagged": {"tag": None},
    "list_jobs": {"tag": None},
    "find_expired": {"after": "-infinity"},
    **{
        name: {"state::jsonb": json.dumps({**LINE, "due": 0})}
        for name in ("make_step_line_due", "wake_step_waiters")
    },
    "prune_signals": {"since": None},
    "read_front": WAITERS,
    "read_waiters": {**WAITERS, "after": FLOOR, "last": "9" * 86, "width": 53, "groups": 2, "depth": 2},
    "restore_job_ids": {"old_ids": [], "new_ids": []},
    **{one.statement: dict(one.start) for one in vars(sweeps).values() if isinstance(one, sweeps.Rotation)},
}


def get_key(job_id: int) -> str:
    return f"{job_id:032}"


def make_values(job_id: int) -> dict[str, Any]:
    """Return the value of each parameter, by its name or by its name and type, for a job and its key."""
    key, scope = get_key(job_id), f"job:{job_id}"
    recent = (NOW - timedelta(seconds=1), 0)
    lease = {"id": job_id, "attempt": 1, "leased_by": "n:1:1"}
    return {
        **limited_params(**mark_params({"q": Bookmark(marks={0: recent})})),
        **floor_params(Floor(0, *recent)),
        "index": index_name("q", PARTITION), "passed": [key], "cursor": 0, "max_keys": 20, "max_steps": 20,
        "size": 20, "priority": 0, "limit": 20, "after_id": 0, "cap": 1000, "total": 1000, "waiting_total": 1000,
        "id::bigint": job_id, "job_id": job_id, "parent_id": job_id, "ids::bigint[]": [job_id], "job_ids": [job_id],
        "parents": [job_id], "pinned_at": None, "pinned_ats": [None], "leases": ["n:1:1"], "holders": ["n:1:1"],
        "changes": json.dumps([{**lease, "state": "succeeded"}]), "states": ["succeeded"], "state": "succeeded",
        "state::jsonb": "{}", "marks": json.dumps([{**lease, "payload": {}, "now": NOW.isoformat()}]),
        "steps": json.dumps([{**lease, "name": "s", "start": 1, "size": 1, "usd_micros": 0, "tokens": 0}]),
        "kind": "k", "meta": "{}", "payloads": ["1"], "wait_ms": None, "poke": None, "looks_up": True,
        "scope": scope, "scopes": [scope], "name": "go", "names": ["go"], "to_job": True,
        "workflow_id": key, "workflow_ids": [key], "stems": [f"$spawn:{job_id}:all"],
        "unique_key": key, "unique_mode": "incomplete", "address": key, "keys": [key, f"$serial:{key}"],
        "serial_keys": [key], "current_keys": [f"$debounce:{key}"], "next_keys": [f"$debounce-next:{key}"],
        "prefix": f"{key}:", "prefixes": [f"{key}:"], "ticket_bucket": f"$ticket:{key}", "ticket": 10**6,
        "first_ticket_key": 10**5, "line_scope": "$rate_line", "line": key, "signatures": "{}",
        "due_scope": "$rate_due", "since_ms": 10**5, "due_ms": 10**6, "first_ready_at": recent[0],
        "limits::json": json.dumps([{
            "position": 0, "ticket_bucket": f"$ticket:{key}", "amount_bucket": "amount", "amount": 1, "line": key,
            "waiter_scope": WAITERS["scope"],
        }]), "lines": [key],
    }  # fmt: skip


def make_params(name: str, job_id: int) -> dict[str, Any]:
    values = make_values(job_id)
    if "%(field)s" not in statement(name):
        values["key"] = get_key(job_id)  # In a claim, it is the partition's field.
    if name == "insert_jobs":
        job = {
            "kind": "k",
            "queue": "q",
            "input": {},
            "meta": {},
            "state": "ready",
            "priority": 0,
            "max_attempts": 1,
        }
        keys = ({"unique_key": get_key(job_id), "unique_mode": mode} for mode in ("incomplete", "always"))
        values["rows"] = json.dumps([job | key for key in keys])
    values |= OVERRIDES.get(name, {})
    params = {}
    for param, cast in re.findall(r"%\((\w+)\)s\)?::(\w+(?:\[\])?)", statement(name)):
        default = [] if cast.endswith("[]") else TYPE_DEFAULTS[cast]
        params.setdefault(param, values.get(f"{param}::{cast}", values.get(param, default)))
    return params
