"""Runtime state: queue options, schedules and worker heartbeats (§3, §8.5)."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, Protocol

from django_belay.contract.job import JSON, NewJob
from django_belay.storage.base.declarations import read, write
from django_belay.storage.base.jobs import Inserted

#: The key in ``opts["meta"]`` that marks a row which only pauses or resumes a schedule of the settings.
PAUSE_KEY = "pauses_hosted_schedule"


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueRow:
    """A queue's runtime options (§3) and pause state.

    ``paused`` applies to all nodes, ``paused_nodes`` to individual nodes. Other SDKs ignore both.
    """

    name: str
    opts: JSON
    paused: bool = False
    paused_nodes: tuple[str, ...] = ()
    updated_at: datetime | None = None


@dataclass(slots=True, kw_only=True, frozen=True)
class CronRow:
    """A schedule stored in ``belay_crons`` (§3). ``kind`` maps to the ``worker`` column.

    ``timezone`` and ``catch_up`` are stored in a separate table that other SDKs ignore.
    """

    name: str
    expression: str
    kind: str
    input: JSON
    opts: JSON
    paused: bool = False
    timezone: str | None = None
    catch_up: Literal["latest", "all", "none"] | None = None
    updated_at: datetime | None = None

    @property
    def is_pause_row(self) -> bool:
        """Whether the row only sets whether the settings' schedule of that name is paused."""
        meta = self.opts.get("meta") if isinstance(self.opts, dict) else None
        return isinstance(meta, dict) and PAUSE_KEY in meta


@dataclass(slots=True, kw_only=True, frozen=True)
class ForeignCronRow(CronRow):
    """A schedule that django_belay did not write: it has no row in ``belay_x_crons``."""


@dataclass(slots=True, kw_only=True, frozen=True)
class NodeRow:
    """The heartbeat of one worker process.

    ``claimed_at`` is the time of the claim loop's last iteration, which reveals a live but stuck process.
    ``facts`` holds the details that the admin shows: queues, free slots, PID and host.
    """

    incarnation: str
    node: str
    started_at: datetime
    beat_at: datetime
    claimed_at: datetime | None
    facts: JSON


class RuntimeStorage(Protocol):
    def put_queue(self, name: str, opts: JSON, *, now: datetime) -> None: ...

    def delete_queue(self, name: str) -> bool:
        """Delete a queue's runtime options and pauses, and return whether it had any."""

    @read()
    def list_queues(self) -> list[QueueRow]: ...

    def pause_queue(self, name: str, *, node: str | None = None, now: datetime) -> None:
        """Pause a queue on all nodes or on one node. The two kinds of pause are independent."""

    def resume_queue(self, name: str, *, node: str | None = None, now: datetime) -> None:
        """Remove the pause that applies to all nodes, or the pause of the given node."""

    def put_cron(self, cron: CronRow, *, now: datetime) -> None:
        """Create or replace a schedule. Its ``updated_at`` defaults to ``now``."""

    def delete_cron(self, name: str) -> bool: ...

    @read()
    def list_crons(self) -> list[CronRow]: ...

    @read()
    def find_crons(self, names: Sequence[str]) -> list[CronRow]:
        """Return those of the named schedules that are stored."""

    @read()
    def list_cron_names(self, *, limit: int) -> list[str]:
        """Return the names of up to ``limit`` stored schedules, in any order."""

    def pause_cron(self, name: str, *, now: datetime) -> bool: ...

    def resume_cron(self, name: str, *, now: datetime) -> bool: ...

    @read()
    def last_cron_slots(self, names: Sequence[str]) -> dict[str, datetime]:
        """Return each named schedule's most recent slot that was fired or skipped."""

    @read()
    def list_cron_records(self, names: Sequence[str]) -> dict[str, tuple[datetime | None, datetime | None]]:
        """Return each named schedule's last recorded slot and last recorded run. Other SDKs record neither."""

    def record_cron_run(self, name: str, *, now: datetime) -> None:
        """Record that a schedule's job was enqueued by hand. This does not affect its slots."""

    def fire_crons(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted | None]:
        """Insert the jobs of different schedules and record their slots, all or none.

        A job's result is ``None`` if its slot was already fired. If another job holds the unique key, the slot still
        counts as fired and that job is returned. Otherwise the slot also becomes the schedule's last run.
        """

    @write(repeatable=True)
    def heartbeat(self, node: NodeRow) -> None: ...

    @read()
    def list_nodes(self) -> list[NodeRow]: ...
