"""Format what an action of ``belay_jobs`` did to each job."""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from django.template.defaultfilters import pluralize

from django_belay._actions import Item
from django_belay.contract.state import FROZEN

_EFFECTS: Final = {
    "stopped": "cancels {count:,} child job{s}",
    "possibly_stopped": "may cancel {count:,} child job{s}",
    "frozen": "waits for {count:,} frozen child job{s}",
    "undos": "runs {count:,} undo{s}",
    "possible_undos": "may run {count:,} undo{s} of running jobs that stop early",
    "children": "leaves {count:,} child job{s} unfinished",
}


class JobResult(NamedTuple):
    item: Item
    is_plan: bool

    @property
    def status(self) -> str:
        if not self.item.done:
            return "skipped"
        if self.is_plan:
            return "would be done"
        if self.item.is_deferred:
            return "done after commit"
        return "requested" if self.item.requested else "done"

    @property
    def reason(self) -> str | None:
        return "no such job" if self.item.code == "not_found" else self.item.reason

    def as_json(self) -> dict[str, Any]:
        item = self.item
        effects = {"undos": 0, "children": 0, **+item.effects} if item.effects.total() else {}
        return {"id": item.job_id, "what": self.status, "reason": self.reason, "state": item.state, **effects}

    def as_text(self, action: str) -> str:
        reason = f"state is {FROZEN}" if self.reason == "state is paused" else self.reason
        detail = reason or describe_effects([self.item])
        return f"Job {self.item.job_id}: {action} {self.status}{f': {detail}' if detail else ''}"


def describe_effects(items: Iterable[Item]) -> str:
    counts = sum((item.effects for item in items), Counter[str]())
    texts = (
        text.format(count=counts[name], s=pluralize(counts[name]))
        for name, text in _EFFECTS.items()
        if counts[name]
    )
    return " and ".join(texts)
