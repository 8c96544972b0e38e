"""Keyset pagination for the job changelist, which avoids offsets and full counts."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from django.contrib.admin.views.main import PAGE_VAR, ChangeList
from django.http import HttpRequest

from django_belay.admin.formatting import DisplayCount
from django_belay.admin.job_query import IdRange, JobListQuerySet, ScanResult

#: Counting stops at this number of jobs.
MAX_COUNTED: Final = 1_000

_CURSOR: Final = re.compile(r"(older|newer)-(\d{1,18})")


class FilterOnlyChangeList(ChangeList):
    """A changelist that only builds the filtered ``queryset`` and loads no results."""

    queryset: JobListQuerySet

    def get_results(self, request: HttpRequest) -> None:
        self.result_count, self.result_list = 0, []


class JobChangeList(FilterOnlyChangeList):
    """A page of jobs, newest first.

    Attributes:
        count: The number of matching jobs. Set only on the first page.
        newer, older: The query strings of the adjacent pages, or empty if there is no such page.
        end: The last job ID examined, if the scan limit was reached.
    """

    count: DisplayCount | None = None
    newer = older = ""
    end: int | None = None

    def get_results(self, request: HttpRequest) -> None:
        size = self.list_per_page
        cursor = _CURSOR.fullmatch(request.GET.get(PAGE_VAR, ""))
        ids: Sequence[int]
        if cursor is not None and cursor[1] == "newer":
            ids = self._newer_page(int(cursor[2]), size)
        elif cursor is not None:
            ids = self._paginate(self.queryset.scan(IdRange(before=int(cursor[2])), size), size)
            self.newer = self._page_query("newer", ids[0] if ids else int(cursor[2]) - 1)
        else:
            ids = self._first_page(size)
        self.result_list = self.model_admin.rows(request, ids)  # type: ignore[attr-defined]
        self.result_count = self.full_result_count = len(ids) if self.count is None else int(self.count)
        self.show_full_result_count = False
        self.show_admin_actions = bool(ids)
        self.can_show_all = self.multi_page = False

    def _first_page(self, size: int) -> Sequence[int]:
        result = self.queryset.scan(IdRange(), max(MAX_COUNTED, size))
        self.count = DisplayCount(len(result.ids), has_more=result.has_more or result.end is not None)
        return self._paginate(result, size)

    def _paginate(self, result: ScanResult, size: int) -> Sequence[int]:
        ids = result.ids[:size]
        if result.has_more or len(result.ids) > size:
            self.older = self._page_query("older", ids[-1])
        elif result.end is not None:
            self.end, self.older = result.end, self._page_query("older", result.end)
        return ids

    def _newer_page(self, after: int, size: int) -> Sequence[int]:
        result = self.queryset.scan(IdRange(after=after, ascending=True), size)
        if not result.has_more and result.end is None:
            return self._first_page(size)  # At most one page of newer jobs remains.
        ids = result.ids[::-1]
        self.older = self._page_query("older", ids[-1] if ids else after + 1)
        if result.has_more:
            self.newer = self._page_query("newer", ids[0])
        else:
            self.end = result.end
            self.newer = self._page_query("newer", result.end or 0)
        return ids

    @property
    def newest(self) -> str:
        """The query string of the first page."""
        return self.get_query_string()

    def _page_query(self, direction: str, job_id: int) -> str:
        return self.get_query_string({PAGE_VAR: f"{direction}-{job_id}"})
