"""Find the parts of a rate limit's line whose jobs can't start, so that no units are kept for them.

A line *watches* one woken job of each group. A job that is *late* shows that its group can't run, for example because
its tenant has no free slot. The group is passed over until that job has been claimed.

The late job's whole level may be unable to run, for example because its queue has no worker. The level counts as *stalled*
until a job starts that was woken with the late one or after it. A stalled level is passed over too, but the first jobs of
its other groups are woken without tickets. If one of these *probes* starts, only the late groups remain passed over.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import WaiterName, get_level
from django_belay.storage.base.waiters import LineReader

#: The groups that are watched in each level. If all are late, the oldest makes room for another.
MAX_WATCHED: Final = 32


class Watch(NamedTuple):
    """A woken job, with Unix times in milliseconds."""

    job_id: int
    ready_ms: int
    late_ms: int


@dataclass(slots=True)
class Level:
    """The watched jobs of a level, by group.

    Attributes:
        pending: Those that still have time to start.
        started_ms: The latest ``late_ms`` of one that has started.
    """

    pending: dict[str, Watch] = field(default_factory=dict)
    late: dict[str, Watch] = field(default_factory=dict)
    started_ms: int = 0

    @property
    def is_stalled(self) -> bool:
        return any(watch.late_ms > self.started_ms for watch in self.late.values())

    @property
    def free_watches(self) -> int:
        return MAX_WATCHED - len(self.pending) - len(self.late)

    def watch(self, name: WaiterName, ready_ms: int, late_ms: int) -> bool:
        """Watch a job that is being woken, unless another stands for its group. Return whether it is watched."""
        current = self.pending.get(name.group)
        is_watched = current.job_id == name.job_id if current else self.free_watches > 0
        if is_watched:
            self.pending[name.group] = Watch(name.job_id, ready_ms, late_ms)
        return is_watched


class Levels(defaultdict[str, Level]):
    """The levels of a line. ``LineState.watched`` has each watch under its group, and ``started_ms`` under its level."""

    def __init__(self) -> None:
        super().__init__(Level)

    def load(self, stored: dict[str, list[int]], reader: LineReader, limit: StepLimit, now_ms: int) -> None:
        """Add the stored watches. If one is overdue, find out which jobs have started."""
        watches = {key: Watch(*values) for key, values in stored.items() if key != get_level(key)}
        for name in stored.keys() - watches.keys():
            self[name].started_ms = stored[name][-1]
        started = set()
        if any(watch.late_ms <= now_ms for watch in watches.values()):
            jobs = reader.read_jobs([watch.job_id for watch in watches.values()])
            started = {
                group
                for (group, watch), job in zip(watches.items(), jobs, strict=True)
                if not (job.is_parked_until(watch.ready_ms) and job.can_run_in(limit, group))
            }
        for group, watch in watches.items():
            level = self[get_level(group)]
            if group in started:
                level.started_ms = max(level.started_ms, watch.late_ms)
            else:
                (level.late if watch.late_ms <= now_ms else level.pending)[group] = watch
        for level in self.values():
            if len(level.late) >= MAX_WATCHED:
                del level.late[min(level.late.items(), key=lambda item: item[1].late_ms)[0]]

    def dump(self) -> Iterator[tuple[str, list[int]]]:
        for name, level in self.items():
            yield from ((group, list(watch)) for group, watch in (level.pending | level.late).items())
            if level.late and level.started_ms:
                yield name, [0, 0, level.started_ms]
