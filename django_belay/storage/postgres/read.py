"""Queries that fetch, list and count jobs."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from django_belay.contract.job import JSON, Job
from django_belay.contract.names import spawn_key_prefix
from django_belay.exceptions import JobNotFound
from django_belay.records.kept_keys import list_erased_keys
from django_belay.records.succession import MAX_EARLIER
from django_belay.records.tags import TAG_SAMPLE
from django_belay.storage.base import ChildOutcome, JobFilter, MemberState, QueueStats
from django_belay.storage.postgres.pins import PinMixin
from django_belay.storage.postgres.rows import from_row, json_text, to_params
from django_belay.storage.postgres.session import Params, Rows, Session, Transaction

# The limit on each count per queue, so that a dashboard does not scan a long backlog.
COUNT_CAP = 100_000
# The limit shared by all queues. Scanning a million index entries takes about 100 ms.
COUNT_TOTAL = 1_000_000
_LISTS = ("ids", "states", "lacks_tags", "tag_key_ids")


class ReadMixin(PinMixin):
    def get_job(self, job_id: int) -> Job:
        job = read_job(self.session, job_id)
        if self._pin(job_id).pinned_at not in (None, job.inserted_at):
            raise JobNotFound(job_id)
        return job

    def list_jobs(self, jobs: JobFilter, *, limit: int) -> list[Job]:
        params = to_params(jobs)
        params |= {"limit": limit, "tag": None, "digests": None, "tag_digests": None}
        params |= {name: list(params[name]) for name in _LISTS if params[name] is not None}
        if not jobs.tag_digests:
            return [Job(*row) for row in self.session.run("list_jobs", params)]
        others = {name: list(digests) for name, digests in jobs.tag_digests.items()}
        tag = min(others, key=lambda name: self._count_tagged(name, others[name]) if len(others) > 1 else 0)
        digests = others.pop(tag)
        params |= {"tag": tag, "tag_digests": json_text(others) if others else None}
        pages = (self.session.run("list_jobs", {**params, "digests": [one]}) for one in digests)
        return sorted((Job(*row) for page in pages for row in page), key=lambda job: -job.id)[:limit]

    def _count_tagged(self, tag: str, digests: list[str]) -> int:
        [(count,)] = self.session.run("count_tagged", {"tag": tag, "digests": digests, "limit": TAG_SAMPLE})
        return int(count)

    def set_tags(self, tags: Sequence[tuple[int, JSON]], *, now: datetime) -> int:
        return sum(
            len(self.session.run("set_tags", {"job_id": pk, "tags": json_text(one)})) for pk, one in tags
        )

    def find_by_unique_key(self, key: str) -> Job | None:
        rows = self.session.run("find_by_unique_key", {"key": key})
        return Job(*rows[0]) if rows else None

    def list_earlier_holders(self, key: str) -> list[int]:
        return [
            row[1] for row in self.session.run("find_earlier_holders", {"keys": [key], "limit": MAX_EARLIER})
        ]

    def find_held_keys(self, keys: Sequence[str]) -> list[str]:
        forms = {form: key for key in keys for form in (key, *list_erased_keys(key))}
        rows = self._look_up_keys("find_held_keys", {"keys": list(forms)})
        return list(dict.fromkeys(forms[form] for (form,) in rows))

    def list_key_holders(self, keys: Sequence[str], names: Sequence[str]) -> list[tuple[str, JSON]]:
        rows = self._look_up_keys("list_key_holders", {"keys": list(keys), "names": list(names)})
        return [(key, meta or {}) for key, meta in rows]

    def _look_up_keys(self, name: str, params: Params) -> Rows:
        if self.blind:
            return self.blind.look_up(name, params)
        return self.session.run(name, {**params, "looks_up": True})

    def list_links(self, job_id: int) -> list[int]:
        return list_links(self.session, job_id)

    def children(self, parent_id: int) -> list[Job]:
        return [Job(*row) for row in self.session.run("children", {"parent_id": parent_id})]

    def has_incomplete_child(self, parent_id: int, *, spawns: Sequence[str] | None = None) -> bool:
        stems = None if spawns is None else [spawn_key_prefix(parent_id, name) for name in spawns]
        statement = "has_incomplete_child" if stems is None else "has_incomplete_spawned"
        [(exists,)] = self.session.run(statement, {**self._pin(parent_id).params, "stems": stems})
        return bool(exists)

    def find_spawned(self, parent_id: int, keys: Sequence[str]) -> dict[str, int]:
        rows = self.session.run("find_spawned", {**self._pin(parent_id).params, "keys": list(keys)})
        return {key: job_id for job_id, key in rows}

    def child_outcomes(self, parent_id: int, ids: Sequence[int]) -> list[ChildOutcome]:
        rows = self.session.run("child_outcomes", {**self._pin(parent_id).params, "ids": list(ids)})
        return [from_row(ChildOutcome, row) for row in rows]

    def find_needing_cleanup(self, *, since: datetime, limit: int) -> list[Job]:
        return self.sweep.find_needing_cleanup(since, limit)

    def find_overdue(
        self, *, now: datetime, frozen: bool = False, after: Sequence[int] = (0, 0), limit: int
    ) -> list[Job]:
        params = {"now": now, "frozen": frozen, "after_ms": after[0], "after_id": after[1], "limit": limit}
        return [Job(*row) for row in self.session.run("find_overdue", params)]

    def has_retry_ahead(self, queues: Sequence[str], *, now: datetime) -> bool:
        [(exists,)] = self.session.run("has_retry_ahead", {"queues": list(queues), "now": now})
        return bool(exists)

    def workflow_jobs(self, workflow_id: str) -> list[Job]:
        return [Job(*row) for row in self.session.run("workflow_jobs", {"workflow_id": workflow_id})]

    def workflow_states(self, workflow_id: str) -> list[MemberState]:
        rows = self.session.run("workflow_states", {"workflow_id": workflow_id})
        return [from_row(MemberState, row) for row in rows]

    def has_open_member(self, workflow_id: str) -> bool:
        [(exists,)] = self.session.run("has_open_member", {"workflow_id": workflow_id})
        return bool(exists)

    def list_used_queues(self) -> list[str]:
        return sorted(queue for (queue,) in self.session.run("list_used_queues"))

    def queue_stats(self, *, now: datetime, waiting_total: int = COUNT_TOTAL) -> list[QueueStats]:
        """Count jobs. ``waiting_total`` is the limit that all queues share for each state that is not due."""
        params = {"now": now, "cap": COUNT_CAP, "total": COUNT_TOTAL, "waiting_total": waiting_total}
        rows = self.session.run("queue_stats", params)
        return [_check_caps(from_row(QueueStats, row[:-1]), waiting_cap=row[-1]) for row in rows]


def read_job(session: Session | Transaction, job_id: int) -> Job:
    rows = session.run("get_job", {"id": job_id})
    if not rows:
        raise JobNotFound(job_id)
    return Job(*rows[0])


def list_links(session: Session, job_id: int) -> list[int]:
    return [link_id for (link_id,) in session.run("list_links", {"job_id": job_id})]


def _check_caps(stats: QueueStats, *, waiting_cap: int) -> QueueStats:
    """Set ``stopped_at`` to the lowest limit that a count reached. Running jobs are always counted in full."""
    if waiting_cap in (stats.scheduled, stats.awaiting, stats.held, stats.paused):
        return replace(stats, stopped_at=waiting_cap)
    return stats if stats.stopped_at in (stats.ready, stats.failed) else replace(stats, stopped_at=None)
