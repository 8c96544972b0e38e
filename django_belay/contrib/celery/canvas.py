"""Read from a task's request which other tasks belong to its chain or chord."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from kombu.utils.functional import maybe_list

CHORD_UNLOCK: Final = "celery.chord_unlock"


def _list_parts(signature: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the members of a group or a chain, or a chord's header. A single task has none."""
    kwargs = signature["kwargs"] if signature.get("subtask_type") else {}
    parts = kwargs.get("tasks") or kwargs.get("header") or ()
    return [parts] if isinstance(parts, Mapping) else list(parts)


def list_first_tasks(signatures: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the single tasks that are sent when some signatures are called, and so are offered the arguments."""
    tasks: list[Mapping[str, Any]] = []
    for signature in signatures:
        match signature.get("subtask_type"):
            case "chain":  # Celery skips an empty group.
                tasks += next(filter(None, (list_first_tasks([one]) for one in _list_parts(signature))), [])
            case "group" | "chord":
                tasks += list_first_tasks(_list_parts(signature))
            case _:
                tasks.append(signature)
    return tasks


def iter_following_ids(request: Mapping[str, Any]) -> Iterator[str]:
    """Yield the IDs of the tasks and groups under which Celery may store a task's failure."""
    body = request["args"][1] if request.get("task") == CHORD_UNLOCK else request.get("chord")
    signatures = [body, *(request.get("chain") or ())]
    for signature in filter(None, signatures):
        options = signature.get("options") or {}
        if options.get("task_id"):
            yield options["task_id"]
        signatures += [*_list_parts(signature), options.get("chord"), *(options.get("chain") or ())]
        if signature.get("subtask_type"):
            signatures.append(signature["kwargs"].get("body"))


def iter_header_ids(request: Mapping[str, Any]) -> Iterator[str]:
    """Yield the IDs of the tasks that a ``celery.chord_unlock`` waits for, and of those that precede them."""
    results = list(request.get("kwargs", {}).get("result") or ())  # Each is from AsyncResult.as_tuple().
    for (task_id, parent), members in filter(None, results):
        yield task_id
        results += [parent, *(members or ())]


def iter_later_calls(request: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the arguments of each task whose signature is in a task's message.

    ``None`` stands for the result that a task will be given.
    """
    body = request["args"][1] if request.get("task") == CHORD_UNLOCK else request.get("chord")
    yield from _iter_calls([body, *(request.get("chain") or ()), *(request.get("callbacks") or ())], [None])
    yield from _iter_calls(request.get("errbacks") or (), None)


def _iter_calls(signatures: Iterable[Any], given: list[Any] | None) -> Iterator[tuple[str, dict[str, Any]]]:
    """Celery puts ``given`` before a signature's arguments. For an error callback, their number is not known."""
    for signature in signatures:
        if not isinstance(signature, Mapping):  # A callback may be only a name.
            continue
        args: list[Any] | None = list(signature.get("args") or ())
        if not signature.get("immutable"):
            args = None if given is None else [*given, *(args or ())]
        parts, options = _list_parts(signature), signature.get("options") or {}
        match signature.get("subtask_type"):
            case "chain":
                yield from _iter_calls(parts[:1], args)
                yield from _iter_calls(parts[1:], [None])
            case "group" | "chord":
                yield from _iter_calls(parts, args)
                yield from _iter_calls([signature["kwargs"].get("body")], [None])
            case _:
                yield signature["task"], {"args": args or [], "kwargs": signature.get("kwargs") or {}}
        for name in ("chord", "chain", "link", "link_error"):
            yield from _iter_calls(
                maybe_list(options.get(name)) or (), None if name == "link_error" else [None]
            )
