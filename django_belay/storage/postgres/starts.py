"""Record that the tasks of an extension start, in batches."""

from collections.abc import Sequence
from datetime import datetime
from functools import partial
from operator import itemgetter
from typing import Any, TypeAlias

from django_belay.contract.job import JSON, Lease
from django_belay.exceptions import Contended
from django_belay.storage.base import StartResult
from django_belay.storage.postgres.coalescing import Coalescer
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Session, StoreMixin

#: Each statement in flight takes a connection. With only one, two slots would wait for each other.
OVERLAP = 2
#: One record of the parameter of ``mark_starts.sql``.
StartRecord: TypeAlias = dict[str, Any]


class StartMixin(StoreMixin):
    _start_writer: Coalescer[StartRecord, StartResult] | None

    def mark_start(self, lease: Lease, payload: JSON, *, scope: str, name: str, now: datetime) -> StartResult:
        record = {
            "id": lease.job_id,
            "leased_by": lease.leased_by,
            "payload": payload,
            "scope": scope,
            "name": name,
            "now": now,
        }
        if self._start_writer is not None:
            return self._start_writer.submit(record)
        return _write_one(self.session, record)


def create_start_writer(session: Session) -> Coalescer[StartRecord, StartResult]:
    """Return a coalescer that batches the start marks of different jobs."""
    return Coalescer(
        partial(_write_one, session), partial(_write, session), key=itemgetter("id"), overlap=OVERLAP
    )


def _write_one(session: Session, record: StartRecord) -> StartResult:
    [result] = _write(session, [record])
    if isinstance(result, Contended):
        raise result
    return result


def _write(session: Session, records: Sequence[StartRecord]) -> list[StartResult | Contended]:
    results: dict[int, StartResult | Contended] = {}
    for job_id, has_signal, is_written in session.run("mark_starts", {"marks": json_text(records)}):
        if has_signal:
            results[job_id] = "signalled"
        elif is_written:
            results[job_id] = "marked"
        else:
            results[job_id] = Contended(f"Job {job_id} is being changed by another transaction.")
    return [results.get(record["id"], "lease_lost") for record in records]
