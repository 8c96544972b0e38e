"""The walk by which an automatic ``Cancel`` reaches a job's descendants. Both backends and the forecast use it."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from django_belay.contract.state import State, is_terminal
from django_belay.storage.base.control import Controlled


class Descendant(NamedTuple):
    """A row below the root. ``first_id`` is the first link of its job, which its parent's spawn lists."""

    id: int
    parent_id: int
    first_id: int
    state: State


def is_frozen(result: Controlled) -> bool:
    """Return whether an automatic ``Cancel`` has spared a job because it is frozen."""
    return result.state == "paused" and not result.done


def list_frozen(results: Iterable[Controlled]) -> list[int]:
    return [result.job_id for result in results if is_frozen(result)]


def cancel_generations(
    links: Sequence[int],
    members: Iterable[Descendant],
    own_children: Mapping[int, Collection[int] | None],
    cancel: Callable[[list[int]], Iterable[Controlled]],
) -> None:
    """Call ``cancel`` for each generation's unfinished jobs. Skip what is below a frozen job or belongs to a cleanup.

    Args:
        links: The links of the root.
        own_children: For each job whose cleanup has started, the children that it had spawned before.
    """
    children = defaultdict[int, list[Descendant]](list)
    for member in members:
        own = own_children.get(member.parent_id)
        if member.id not in links and (own is None or member.first_id in own):  # Bad data may have a cycle.
            children[member.parent_id].append(member)
    parents = links
    while generation := sorted(child for pk in parents for child in children.pop(pk, ())):
        unfinished = {member.id: member.first_id for member in generation if not is_terminal(member.state)}
        results = cancel(list(unfinished)) if unfinished else ()
        frozen = {unfinished[pk] for pk in list_frozen(results)}
        parents = [member.id for member in generation if member.first_id not in frozen]
