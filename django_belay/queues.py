"""Configure, pause and resume queues at runtime.

Runtime options override ``BELAY["QUEUES"]``, and workers apply them without a restart. Every SDK reads the
options, but only django_belay workers observe pauses. Each function has an async variant with an
``a`` prefix. Invalid names and options raise ``InvalidQueue``.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, cast

from django_belay import conf
from django_belay._api.async_wrappers import make_async
from django_belay._api.elixir import get_override_warning
from django_belay.contract import queue_opts
from django_belay.contract.job import JSON
from django_belay.contract.queue_opts import QueueOpts
from django_belay.contract.validation import check_name
from django_belay.db import storage_for_client
from django_belay.exceptions import InvalidQueue
from django_belay.parsing import ParseError, parse_period
from django_belay.storage.base import QueueRow
from django_belay.utils.log import get_logger

__all__ = [
    "QueueInfo",
    "adelete",
    "aget",
    "alist",
    "apause",
    "aput",
    "aresume",
    "delete",
    "get",
    "list",
    "pause",
    "put",
    "resume",
]

logger = get_logger("django_belay.client")


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueInfo:
    """A queue's current configuration.

    Attributes:
        opts: The stored runtime options, or ``None`` if there are none.
        effective: The options that workers use. Each runtime option overrides its setting.
        is_paused: Whether the queue is paused on all nodes, in the settings or at runtime.
        paused_nodes: The nodes on which the queue is paused individually.
        in_settings: Whether the queue is listed in ``BELAY["QUEUES"]``.
        problems: An error message for each invalid runtime option. Workers ignore those options.
    """

    name: str
    opts: JSON = None
    effective: QueueOpts = field(default_factory=QueueOpts)
    is_paused: bool = False
    paused_nodes: tuple[str, ...] = ()
    in_settings: bool = False
    problems: tuple[str, ...] = ()
    updated_at: datetime | None = None


def check(name: str, opts: object) -> dict[str, JSON]:
    """Validate a dictionary of options for ``put()`` and return it in its normal form."""
    _check_name(name)
    parsed, problems = queue_opts.parse(_parse_period(opts))
    if problems:
        raise InvalidQueue(f"Invalid options for queue {name!r}: {' '.join(map(str, problems))}")
    return queue_opts.to_json(parsed)


def _parse_period(opts: object) -> object:
    """Convert a rate's period from text to seconds. Leave an invalid one for ``queue_opts`` to report."""
    match opts:
        case {"rate": {"period": str(period), **rate}, **others}:
            with suppress(ParseError):
                return {**others, "rate": {**rate, "period": parse_period(period)}}
    return opts


def prepare(name: str, opts: object) -> dict[str, JSON]:
    """Validate options together with the settings and the other queues, and return them as they are stored."""
    stored = queue_opts.to_stored(check(name, opts))
    if "rate" in stored:
        rows = [*storage_for_client().storage.list_queues(), QueueRow(name=name, opts=stored)]
        info, given = _describe_all(rows)[name], cast(Any, opts)["rate"]
        problems = [*info.problems]
        for flag in queue_opts.RATE_FLAGS:
            if getattr(info.effective.limits.rate, flag) and flag in given and not given[flag]:
                problems.append(f"rate.{flag} cannot be False, because the settings or another queue set it.")
        if problems:
            raise InvalidQueue(f"Invalid options for queue {name!r}: {' '.join(problems)}")
    return stored


def put(name: str, **opts: Any) -> QueueInfo:
    """Replace all of a queue's runtime options and return the queue. Omitted options revert to the settings.

    - ``limit``: The concurrency per worker process, or ``{"min": 1, "max": 8}`` for an adaptive range.
    - ``global_limit``: The concurrency across all workers. With a ``partition``, it applies to each key.
    - ``rate``: A rate limit, such as ``{"allowed": 100, "period": "1m"}``. Add
      ``"estimate"`` for the units that each job uses, or ``"resource"`` to share the limit between queues. With
      ``"strict": True``, no interval exceeds the limit. ``"per_key": True`` gives each partition key a strict
      limit of its own. If the settings set either flag, it stays set.
    - ``partition``: ``("input", key)`` or ``("meta", key)``, to limit concurrency per value of that key.

    Elixir nodes serve every queue that has runtime options, so this logs a warning if there are Elixir jobs.
    """
    stored = prepare(name, opts)
    if warning := get_override_warning(name):
        logger.warning("%s", warning, extra={"belay_queue": name})
    storage_for_client().storage.put_queue(name, stored, now=conf.clock().now())
    return get(name)


def delete(name: str) -> bool:
    """Delete a queue's runtime options and pauses, and return whether it had any. Its jobs are kept."""
    return storage_for_client().storage.delete_queue(_check_name(name))


def pause(name: str, *, node: str | None = None) -> QueueInfo:
    """Stop workers from claiming jobs from a queue, and return the queue. Running jobs continue.

    Pass ``node`` to pause the queue only on the workers with that ``NODE_NAME``.
    """
    storage_for_client().storage.pause_queue(
        _check_name(name), node=_check_node(node), now=conf.clock().now()
    )
    return get(name)


def resume(name: str, *, node: str | None = None) -> QueueInfo:
    """Undo the ``pause()`` call that had the same ``node``, and return the queue.

    Pauses for all nodes, for a single node and in the settings are independent of each other.
    """
    storage_for_client().storage.resume_queue(
        _check_name(name), node=_check_node(node), now=conf.clock().now()
    )
    return get(name)


def get(name: str) -> QueueInfo:
    """Return a queue's configuration, or the defaults if the queue is not configured."""
    _check_name(name)
    matches = [info for info in list() if info.name == name]
    return matches[0] if matches else QueueInfo(name=name, effective=QueueOpts(limit=conf.DEFAULT_LIMIT))


def has_overrides(info: QueueInfo) -> bool:
    """Return whether a queue has runtime options. A queue that is only paused has empty ``opts``."""
    return info.opts is not None and (info.opts != {} or not (info.is_paused or info.paused_nodes))


def has_pause(name: str, *, node: str | None = None) -> bool:
    """Return whether a ``pause()`` call with the same ``node`` is in effect. A pause in the settings is not one."""
    name, node = _check_name(name), _check_node(node)
    rows = (row for row in storage_for_client().storage.list_queues() if row.name == name)
    return any(row.paused if node is None else node in row.paused_nodes for row in rows)


def is_paused_in_settings(name: str) -> bool:
    """Return whether the settings pause a queue, which ``resume()`` can't undo."""
    return _describe(name, None).is_paused


def _check_name(name: str) -> str:
    return check_name("Queue name", name, InvalidQueue)


def _check_node(node: str | None) -> str | None:
    return None if node is None else check_name("Node name", node, InvalidQueue)


def _describe(name: str, row: QueueRow | None) -> QueueInfo:
    static = conf.served_queues(conf.get()).get(name)
    base = QueueOpts(limit=conf.DEFAULT_LIMIT) if static is None else static.opts
    stored = None if row is None else queue_opts.from_stored(row.opts)
    opts, problems = queue_opts.parse({} if row is None else stored)
    return QueueInfo(
        name=name,
        opts=stored,
        effective=opts.over(base),
        is_paused=(static is not None and static.paused) or (row is not None and row.paused),
        paused_nodes=() if row is None else row.paused_nodes,
        in_settings=static is not None,
        problems=tuple(str(problem) for problem in problems),
        updated_at=None if row is None else row.updated_at,
    )


def _describe_all(rows: Iterable[QueueRow]) -> dict[str, QueueInfo]:
    by_name = {row.name: row for row in rows}
    names = sorted({*by_name, *conf.served_queues(conf.get())})
    infos = {name: _describe(name, by_name.get(name)) for name in names}
    limits, conflicts = queue_opts.reconcile({name: info.effective.limits for name, info in infos.items()})
    for name, info in infos.items():
        problems = (*info.problems, str(conflicts[name])) if name in conflicts else info.problems
        infos[name] = replace(info, effective=replace(info.effective, limits=limits[name]), problems=problems)
    return infos


# Defined last because it shadows the builtin.
def list() -> Sequence[QueueInfo]:
    """Return all queues that are configured in the settings or at runtime, ordered by name."""
    return [*_describe_all(storage_for_client().storage.list_queues()).values()]


adelete = make_async(delete)
aget = make_async(get)
alist = make_async(list)
apause = make_async(pause)
aput = make_async(put)
aresume = make_async(resume)
