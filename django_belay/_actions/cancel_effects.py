"""Predict what the cleanup jobs do after a cancellation, with the functions that they call themselves.

For example, an order has an undo and waits for ``ship``, which has one too. It has also spawned ``mail``. Its cleanup
job cancels ``ship``, so its effects are two ``undos``, one of ``stopped`` and one of ``children``.

Nothing tells whether a running job has another step, at which it would stop. What follows from that is only *possible*.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from django_belay.contract.actions import Cancel
from django_belay.contract.job import Step
from django_belay.contract.state import is_terminal
from django_belay.records.compensations import list_due, list_work_to_undo
from django_belay.records.reserved import SHARING
from django_belay.records.shared_compensations import RELEASED, identify, list_held, merge_lists
from django_belay.storage.base import Controlled, Storage, trees
from django_belay.storage.base.child_work import sort_awaited
from django_belay.storage.base.reads import read_outlines

from .forecast import Forecast
from .relatives import read_batches, read_descendants
from .values import Item


class _Abort(NamedTuple):
    """A job that a cancellation reaches, the item whose effects include it, and its compensations."""

    item: Item
    job_id: int
    undos: Sequence[Step]
    is_certain: bool


class CancelEffects:
    """Fills in the ``effects`` of a plan's items, a batch at a time. Each job counts only once."""

    def __init__(self, storage: Storage, forecast: Forecast) -> None:
        self._storage, self._forecast = storage, forecast
        self._counted: set[int] = set()

    def count(self, items: Sequence[Item], group: Container[int]) -> None:
        cancelled = {item.job_id: item for item in items if item.done}
        skipped = {item.job_id for item in items if not item.done}
        self._counted.update(cancelled)

        def take(job_id: int) -> bool:
            """Return whether a descendant is still to be counted. One that is selected has its own item."""
            is_new = job_id not in self._counted and (job_id in skipped or job_id not in group)
            self._counted.add(job_id)
            return is_new

        histories, aborts = dict(read_outlines(self._storage, cancelled)), list[_Abort]()
        for item in sorted(cancelled.values(), key=lambda item: item.requested):
            undos = _list_undos(item.result, histories[item.job_id])
            item.has_cleanup = bool(undos)
            aborts.append(_Abort(item, item.job_id, undos, not item.requested))
            reached = self._stop_children(item.job_id, histories[item.job_id]) if undos else []
            reached = [one for one in reached if take(one.job_id)]
            stopped = {one.job_id: one for one in reached if one.done}
            item.effects["possibly_stopped" if item.requested else "stopped"] = len(stopped)
            item.effects["frozen"] = len(reached) - len(stopped)
            for pk, steps in read_outlines(self._storage, stopped):
                histories[pk] = [step for step in steps if step.name.startswith(SHARING)]
                is_certain = not (item.requested or stopped[pk].requested)
                aborts.append(_Abort(item, pk, _list_undos(stopped[pk], steps), is_certain))
        _count_undos(aborts, histories)
        for found in read_batches(self._storage, cancelled):
            for pk, below in read_descendants(self._storage, list(filter(None, found.values()))).items():
                left = sum(take(job.id) for job in below if not is_terminal(job.state))
                cancelled.get(pk, items[0]).effects["children"] += left  # It may have continued meanwhile.

    def _stop_children(self, job_id: int, steps: Sequence[Step]) -> list[Controlled]:
        """Return the descendants that a job's cleanup cancels, and the frozen ones that it waits for."""
        roots, _aborted = sort_awaited(self._storage, job_id, steps, cancelled=self._forecast.cancelled)
        results = self._forecast.run(Cancel.automatically(""), [root.id for root in roots])
        return [one for one in results if one.done or trees.is_frozen(one)]


def _list_undos(result: Controlled, steps: Sequence[Step]) -> list[Step]:
    """A running job first finishes its current step, whose undo then applies too."""
    return list_work_to_undo(steps) if result.requested else list_due(steps)


def _count_undos(aborts: Sequence[_Abort], histories: Mapping[int, Sequence[Step]]) -> None:
    """Count each compensation once, unless a fork or an original that is not aborted shares it."""
    lists, seen = merge_lists(chain(*histories.values())), set[str]()

    def iter_free(aborted: Sequence[_Abort]) -> Iterator[tuple[Item, str]]:
        names = {one.job_id: set(map(identify, one.undos)) for one in aborted}
        held = list_held({f"{RELEASED}{pk}": names[pk] for pk in names} | lists)
        return ((one.item, name) for one in aborted for name in names[one.job_id] - held)

    for effect, aborted in ("undos", [one for one in aborts if one.is_certain]), ("possible_undos", aborts):
        for item, name in iter_free(aborted):
            item.effects[effect] += name not in seen
            seen.add(name)
