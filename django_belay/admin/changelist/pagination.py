"""The pages of the job list: from one id to the next, without page numbers and without counting all."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from django.contrib.admin.views.main import PAGE_VAR, ChangeList
from django.http import HttpRequest

from django_belay.admin.formatting import Amount
from django_belay.admin.job_query import ListedJobs, Look, Span

#: How far jobs are counted.
COUNTED: Final = 1_000

_PLACE: Final = re.compile(r"(older|newer)-(\d{1,18})")


class Matching(ChangeList):
    """What a query string of the list means: ``queryset`` has all of it, whichever page it shows."""

    queryset: ListedJobs

    def get_results(self, request: HttpRequest) -> None:
        """Read nothing."""
        self.result_count, self.result_list = 0, []


class JobChangeList(Matching):
    """A page of jobs, newest first, and what leads to the next.

    Attributes:
        count: How many jobs match; ``None`` but on the first page.
        newer, older: Query strings of the neighbouring pages, empty where there is none.
        end: The job up to which was searched, where it was not all of them.
    """

    count: Amount | None = None
    newer = older = ""
    end: int | None = None

    def get_results(self, request: HttpRequest) -> None:
        """Read one page."""
        size = self.list_per_page
        place = _PLACE.fullmatch(request.GET.get(PAGE_VAR, ""))
        ids: Sequence[int]
        if place is not None and place[1] == "newer":
            ids = self._go_up(int(place[2]), size)
        elif place is not None:
            ids = self._go_down(Span(before=int(place[2])), size)
            self.newer = self._page("newer", ids[0] if ids else int(place[2]) - 1)
        else:
            ids = self._first(size)
        self.result_list = self.model_admin.rows(request, ids)  # type: ignore[attr-defined]
        self.result_count = self.full_result_count = len(ids) if self.count is None else int(self.count)
        self.show_full_result_count = False
        self.show_admin_actions = bool(ids)
        self.can_show_all = self.multi_page = False

    def _first(self, size: int) -> Sequence[int]:
        found = self.queryset.look(Span(), max(COUNTED, size))
        self.count = Amount(len(found.ids), is_more=found.is_more or found.end is not None)
        return self._shown(found, size)

    def _go_down(self, span: Span, size: int) -> Sequence[int]:
        return self._shown(self.queryset.look(span, size), size)

    def _shown(self, found: Look, size: int) -> Sequence[int]:
        ids = found.ids[:size]
        if found.is_more or len(found.ids) > size:
            self.older = self._page("older", ids[-1])
        elif found.end is not None:
            self.end, self.older = found.end, self._page("older", found.end)
        return ids

    def _go_up(self, after: int, size: int) -> Sequence[int]:
        found = self.queryset.look(Span(after=after, is_up=True), size)
        if not found.is_more and found.end is None:
            return self._first(size)  # what is left is less than a page
        ids = found.ids[::-1]
        self.older = self._page("older", ids[-1] if ids else after + 1)
        if found.is_more:
            self.newer = self._page("newer", ids[0])
        else:
            self.end = found.end
            self.newer = self._page("newer", found.end or 0)
        return ids

    @property
    def newest(self) -> str:
        """The query string of the first page."""
        return self.get_query_string()

    def _page(self, way: str, job_id: int) -> str:
        return self.get_query_string({PAGE_VAR: f"{way}-{job_id}"})
