"""The confirmation of a retry or an unfreeze, which names the jobs that a group action skips."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from typing import Any

from django.utils.translation import ngettext

from django_belay._api.formatting import format_number
from django_belay.admin.formatting import HTML
from django_belay.admin.job_query import IdRange
from django_belay.admin.urls import link, page_url
from django_belay.contract.actions import Retry
from django_belay.exceptions import BelayError
from django_belay.explanation.facts import get_running_storage
from django_belay.explanation.group_skips import describe_skip
from django_belay.failures import read_skips
from django_belay.storage.base.group_retries import narrow_skips
from django_belay.storage.base.group_skips import Skip

from .forms import MAX_LISTED_NAMES, MAX_SCANNED_JOBS, ActionForm


class ResumeForm(ActionForm):
    """A base form that warns about the newest selected jobs whose order may have been undone.

    Attributes:
        selected: Those jobs' scan.
        handler_steps: How many of them are skipped for each step of an exception handler, most frequent first.
        warnings: Sentences about the jobs that a group action skips.
    """

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        self.selected, skips = self.jobs.scan(IdRange(), MAX_SCANNED_JOBS), list[Skip]()
        with suppress(BelayError):  # Do not wait for the journal to have an owner.
            storage, ids = get_running_storage(), self.selected.ids
            skips += narrow_skips(storage, Retry(), set(ids), read_skips(storage, ids)).values()
        steps = Counter(skip.handler_step for skip in skips if skip.handler_step is not None)
        self.handler_steps = dict(steps.most_common(MAX_LISTED_NAMES))
        undone = sorted(skip.job_id for skip in skips if skip.ancestor_id is not None)
        self.warnings = list(
            self._describe_group(undone) if self.is_group else (describe_skip(one, HTML) for one in skips)
        )

    def _describe_group(self, undone: Sequence[int]) -> Iterator[str]:
        if undone:
            links = [link(str(pk), page_url("job_change", pk)) for pk in undone[:MAX_LISTED_NAMES]]
            text = ngettext(
                "{count} job will be skipped, because an ancestor’s compensations are due or have started: {ids}.",
                "{count} jobs will be skipped, because an ancestor’s compensations are due or have started: {ids}.",
                len(undone),
            )
            ids = HTML.join(", ", [*links, "…"] if undone[MAX_LISTED_NAMES:] else links)
            yield HTML.format(text, count=format_number(len(undone)), ids=ids)
        for name, count in self.handler_steps.items():
            text = ngettext(
                "The work of {count} job may have been undone, because an exception handler called step {name}.",
                "The work of {count} jobs may have been undone, because an exception handler called step {name}.",
                count,
            )
            yield HTML.format(text, count=format_number(count), name=HTML.name(name))


def list_skips(ids: Sequence[int], *, retry: Retry | None, group: Container[int]) -> list[Skip]:
    """Return the jobs among ``ids`` that a confirmed action on ``group`` skips."""
    storage = get_running_storage()
    skips = read_skips(storage, ids)
    return list((narrow_skips(storage, retry, group, skips) if retry else skips).values())
