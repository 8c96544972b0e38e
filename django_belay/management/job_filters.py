"""The arguments that select jobs in ``belay_jobs``."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, product
from typing import Any

from django.core.management.base import CommandParser, OutputWrapper

from django_belay import client
from django_belay.contract.parsing import clean
from django_belay.contract.state import STATES
from django_belay.failures import stored_jobs
from django_belay.handles import JobHandle
from django_belay.inspection.waiting import wait_for_index
from django_belay.management import arguments
from django_belay.registry import registry

PAGE = 500
#: Not a stored state, so only the models can select it.
RETRYING = "retrying"


def add_filters(parser: CommandParser) -> None:
    arguments.add_list(
        parser,
        "--state",
        choices=(*STATES, RETRYING),
        help="Only jobs in this state. retrying means ready jobs that are backing off after an error.",
    )
    arguments.add_list(parser, "--queue", help="Only jobs in this queue.")
    arguments.add_list(parser, "--kind", help="Only jobs of this kind.")
    parser.add_argument("--workflow", type=clean, metavar="ID", help="Only jobs in this workflow.")
    parser.add_argument(
        "--since",
        metavar="WHEN",
        help="Only jobs enqueued since a date or ISO 8601 timestamp, or within a duration (90m, 2h, 7d).",
    )


def get_filters(err: OutputWrapper, options: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the arguments of ``client.list_jobs()`` for each group of jobs. No job is in two groups."""
    queues, kinds = arguments.get_queues(options["queue"]), arguments.get_kinds(options["kind"])
    arguments.warn_unknown_queues(err, queues)
    for kind in kinds:
        if kind not in registry and not client.list_jobs(kind=kind, limit=1):
            known = [definition.kind for definition in registry]
            arguments.warn_unknown(err, f"Unknown job kind {kind!r}.", kind, known)
    since = options["since"]
    shared = {
        "workflow_id": options["workflow"],
        "since": None if since is None else arguments.get_timestamp("--since", since, past=True),
    }
    any_value: Sequence[str | None] = [None]
    groups = (
        {**shared, "queue": queue, "kind": kind, "states": states}
        for queue, kind, states in product(
            queues or any_value, kinds or any_value, _group_states(options["state"])
        )
    )
    return [{name: value for name, value in group.items() if value is not None} for group in groups]


def _group_states(states: Sequence[str] | None) -> list[Sequence[str] | None]:
    if not states or RETRYING not in states:
        return [states]
    stored = [state for state in states if state != RETRYING]
    if "ready" in stored:
        return [stored]
    return [stored, [RETRYING]] if stored else [[RETRYING]]


def is_retrying(criteria: Mapping[str, Any]) -> bool:
    return criteria.get("states") == [RETRYING]


def find(
    filters: Sequence[Mapping[str, Any]], *, limit: int | None, before_id: int | None = None
) -> Iterator[JobHandle]:
    """Iterate over the jobs that match any of the filters, newest first."""
    size = min(PAGE, limit or PAGE)
    groups = (
        _find_retrying(criteria, before_id)
        if is_retrying(criteria)
        else _find_stored(criteria, before_id, size)
        for criteria in filters
    )
    return islice(heapq.merge(*groups, key=lambda handle: -handle.id), limit)


def _find_stored(criteria: Mapping[str, Any], before_id: int | None, size: int) -> Iterator[JobHandle]:
    while page := client.list_jobs(**criteria, before_id=before_id, limit=size):
        yield from page
        if len(page) < size:
            return
        before_id = page[-1].id


def _find_retrying(criteria: Mapping[str, Any], before_id: int | None) -> Iterator[JobHandle]:
    wait_for_index()
    ids = stored_jobs().retrying().order_by("-id").values_list("id", flat=True)
    while page := list((ids if before_id is None else ids.filter(id__lt=before_id))[:PAGE]):
        yield from client.list_jobs(**{**criteria, "states": ["ready"]}, ids=page, limit=PAGE)
        before_id = page[-1]
