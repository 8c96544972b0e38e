"""Store and read the details of a job's wait that do not fit in its row."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime

from django_belay.contract.outcome import ANY_SIGNAL, Awaiting, Changes
from django_belay.records.wait_record import decode_wait_list, describe_wait, latest_newer_than, recorded_wait
from django_belay.storage.postgres.changes import JobRow
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Reply, Run, Transaction


def store_waits(
    transaction: Transaction, rows: Mapping[int, JobRow], changes: Mapping[int, Changes], now: datetime
) -> None:
    """Store the waits of the jobs that the changes park on several signals."""
    signals = [
        (scope, name, json_text(payload))
        for job_id, change in changes.items()
        if change.wait is not None
        for scope, name, payload in describe_wait(job_id, rows[job_id].workflow_id, change.wait)
    ]
    if signals:
        scopes, names, payloads = map(list, zip(*signals, strict=True))
        transaction.send("store_waits", {"scopes": scopes, "names": names, "payloads": payloads, "now": now})


def find_present_signals(transaction: Transaction, parks: Mapping[int, Awaiting]) -> Reply:
    """Queue a read of the keys, such as job IDs, of the waits whose signal exists."""
    lookups = [(job_id, *signal) for job_id, park in parks.items() for signal in park.list_signals()]
    if not lookups:
        return list
    columns = map(list, zip(*lookups, strict=True))
    params = dict(zip(("job_ids", "scopes", "names", "newer_thans"), columns, strict=True))
    return transaction.send("find_present_signals", params)


def read_waits(run: Run, jobs: Sequence[JobRow]) -> dict[int, Awaiting | None]:
    """Rebuild the waits of the jobs whose await columns are set. A wait is ``None`` if its list is missing."""
    waits: dict[int, Awaiting | None] = {}
    if ids := [job.id for job in jobs if job.await_name == ANY_SIGNAL]:
        lists = run("find_wait_lists", {"ids": ids})
        waits = {pk: decode_wait_list(payload, schema) for pk, payload, schema in lists}
    single = [job for job in jobs if job.await_name not in (None, ANY_SIGNAL)]
    steps: defaultdict[int, list[tuple[str, bytes | None]]] = defaultdict(list)
    schemas: dict[int, str | None] = {}  # Another SDK's wait has no record, and reads no tenant's scope.
    if single:
        for job_id, name, value, schema in run("find_wait_records", {"ids": [job.id for job in single]}):
            steps[job_id].append((name, value))
            schemas[job_id] = schema
    for job in single:
        name = str(job.await_name)
        newer_than = latest_newer_than(name, steps[job.id])
        waits[job.id] = recorded_wait(
            job.id,
            job.workflow_id,
            scope=job.await_scope,
            name=name,
            newer_than=newer_than,
            schema=schemas.get(job.id),
        )
    return waits
