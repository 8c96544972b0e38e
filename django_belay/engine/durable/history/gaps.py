"""Find the positions at which an earlier run left a call unfinished, but recorded a later one.

Such a *gap* has no record to compare a call with. Suppose that a worker is killed in this code, after ``charge#2`` has
finished::

    await asyncio.gather(check_fraud(order), charge(order))

If a deployment removes the check, ``charge#1`` would charge the order again. If it adds a step before this line, that
step would be recorded as call 1, and neither the old nor the new code would match the history afterwards. A transaction
that rolls back the record of one step, but not that of the next, leaves the same gap.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from django_belay.records.step_history import Header, find_marked_step


class Gaps:
    """The gaps in the history that a run has loaded."""

    def __init__(self, names: Iterable[str], calls: Mapping[str, Header]) -> None:
        self._calls = calls
        self._returned = {_locate(name): name for name in filter(None, map(find_marked_step, names))}
        last: dict[tuple[str, int], int] = {}
        for header in calls.values():
            if header.batch:
                path, _, number = header.position.rpartition("#")
                last[path, header.batch] = max(int(number), last.get((path, header.batch), 0))
        self._overtakers = {
            f"{path}#{number}": calls[f"{path}#{end}"]
            for (path, start), end in last.items()
            for number in range(start, end)
        }

    def find_later_call(self, position: str) -> Header | None:
        """Return the last recorded call that an earlier run made before it started the one at this position."""
        return self._overtakers.get(position)

    def find_rolled_back(self, call: str, position: str) -> str | None:
        """Return the call that a rollback has removed from the position of this one, if a later call is recorded."""
        path, _, number = position.rpartition("#")
        directory, end = _locate(call)[0], int(number)
        while (directory, str(end)) in self._returned and f"{path}#{end}" not in self._calls:
            end += 1
        return self._returned.get((directory, number)) if f"{path}#{end}" in self._calls else None


def _locate(call: str) -> tuple[str, str]:
    """Return the parts of a call's name that don't depend on its step."""
    return call.rpartition("/")[0], call.rpartition("#")[2]
