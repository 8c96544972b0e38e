"""Names of locks, signal scopes, channels and reserved steps. Most must be identical in every Belay SDK."""

import re
from typing import Final

from django_belay.contract.json_value import dump_jsonb
from django_belay.contract.refusals import recurring
from django_belay.exceptions import InvalidInput

CHILDREN_SIGNAL: Final = "$children"
STEER_SIGNAL: Final = "$steer"
#: The limit for a signal's name and for its scope. Both share one index entry of at most 2,704 bytes.
MAX_SIGNAL_KEY_BYTES: Final = 1_000

_NOT_IN_CHANNEL = re.compile(r"[^A-Za-z0-9_]")
# PostgreSQL's NAMEDATALEN minus one. Notifying a longer channel name raises an error.
_CHANNEL_BYTES: Final = 63


def queue_lock(queue: str) -> str:
    """Return the name of the advisory lock that serializes claims on a queue with limits (§6)."""
    return f"belay:{queue}"


def scope_lock(scope: str) -> str:
    """Return the name of the advisory lock for a signal scope (§7, §8.1)."""
    return f"belay_sig:{scope}"


def workflow_lock(workflow_id: str) -> str:
    """Return the name of the advisory lock held while a workflow's dependencies are resolved (§7)."""
    return f"belay_wf:{workflow_id}"


def resource_lock(resource: str) -> str:
    """Return the lock name for a shared rate limit. It is outside the contract and uses a 64-bit hash."""
    return f"belay_x_resource:{resource}"


def job_scope(job_id: int) -> str:
    """Return the signal scope of a job (§8.1)."""
    return f"job:{job_id}"


def workflow_scope(workflow_id: str) -> str:
    """Return the signal scope of a workflow (§8.1)."""
    return f"wf:{workflow_id}"


def read_scopes(job_id: int, workflow_id: str | None, explicit: str | None = None) -> tuple[str, ...]:
    """Return the scopes in which a job looks for a signal, by precedence: explicit, job, workflow."""
    scopes = [] if explicit is None else [explicit]
    scopes.append(job_scope(job_id))
    if workflow_id is not None:
        scopes.append(workflow_scope(workflow_id))
    return tuple(dict.fromkeys(scopes))


def parse_job_scope(scope: str) -> int | None:
    """Return the job ID in a ``job:<id>`` scope, or ``None`` for any other scope."""
    kind, _, number = scope.partition(":")
    if kind != "job" or not number.isascii() or not number.isdigit() or len(number) > 19:
        return None
    job_id = int(number)
    return job_id if job_scope(job_id) == scope and job_id < 2**63 else None


def parse_workflow_scope(scope: str) -> str | None:
    """Return the workflow ID in a ``wf:<id>`` scope, or ``None`` for any other scope."""
    return scope[3:] if scope.startswith("wf:") else None


def queue_bucket(queue: str) -> str:
    """Return the name of a queue's rate limit counter (§6)."""
    return f"queue:{queue}"


def resource_bucket(resource: str) -> str:
    """Return the name of a rate limit counter that several queues share (§6)."""
    return f"resource:{resource}"


def channel(database: str) -> str:
    """Return the name of a database's NOTIFY channel, truncated to 63 bytes (§9.2)."""
    return ("belay_" + _NOT_IN_CHANNEL.sub("_", database))[:_CHANNEL_BYTES]


def sleep_step(name: str, occurrence: int = 1) -> str:
    """Return the name of the reserved step that records when a job's nth sleep with this name ends."""
    return f"$sleep:{name}" if occurrence == 1 else f"$sleep:{name}#{occurrence}"


def spawn_step(name: str) -> str:
    """Return the name of the reserved step that records the IDs of spawned child jobs (§8.4)."""
    return f"$spawn:{name}"


def spawn_key(parent_id: int, name: str, index: int) -> str:
    """Return the unique key, used with mode ``always``, that prevents spawning a child job twice (§8.4)."""
    return f"{spawn_key_prefix(parent_id, name)}:{index}"


def spawn_key_prefix(parent_id: int, name: str) -> str:
    """Return the unique key prefix shared by the child jobs of one spawn call."""
    return f"$spawn:{parent_id}:{name}"


def is_reserved(name: str) -> bool:
    """Return whether a step or signal name is reserved for internal use."""
    return name.startswith("$")


def check_signal_key(label: str, value: object) -> str:
    """Validate a signal's name or scope, for both the sender and the waiting job."""
    if not isinstance(value, str):
        raise recurring(InvalidInput(f"expected a string, got {type(value).__name__}", path=label))
    dump_jsonb(value, path=label)
    if (size := len(value.encode())) > MAX_SIGNAL_KEY_BYTES:
        raise recurring(
            InvalidInput(f"is {size:,} bytes long; the limit is {MAX_SIGNAL_KEY_BYTES:,}", path=label)
        )
    return value
