"""Keep a resumed job from sending its Celery tasks again, whether they go to the bridge or to a broker.

A canvas chooses the IDs of its tasks before it sends them. It is therefore recorded as a whole, with its result's IDs.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any

from celery import Celery, chain, chord, group
from celery.canvas import Signature
from celery.result import result_from_tuple

from django_belay._api.boundary import find_running_job, running

#: Each is called with the app and the task's name for every ``send_task()``. Celery's signals do not identify the app.
observers: list[Callable[[Celery, str], None]] = []
_is_sending: ContextVar[bool] = ContextVar("belay_is_sending_task", default=False)


@cache
def install() -> None:
    """Wrap the methods that send tasks, unless that has been done."""
    Celery.send_task = _record(Celery.send_task, _describe_task)
    for canvas in (group, chord, type(chain())):
        owner: Any = next(base for base in canvas.__mro__ if "apply_async" in vars(base))
        owner.apply_async = _record(owner.apply_async, _describe_canvas)


def _record(method: Callable[..., Any], describe: Callable[..., running.Task]) -> Callable[..., Any]:
    @wraps(method)
    def send_once(self: Any, /, *args: Any, **options: Any) -> Any:
        for observe in observers if isinstance(self, Celery) else ():
            observe(self, args[0] if args else options.get("name", ""))
        send, caller = partial(method, self, *args, **options), find_running_job()
        if caller is None or _is_sending.get():
            return send()
        app = self if isinstance(self, Celery) else self.app
        if app.conf.task_always_eager:  # The result is not stored, so a later run could not read it.
            return send()
        task = app.current_worker_task
        if task and options.get("task_id") == task.request.id:  # This is the running task's own retry.
            return send()
        parent = task if options.get("add_to_parent", True) else None
        decode = partial(_decode, app, options.get("result_cls"), parent)
        with unrecorded():
            return caller.send_task_once(describe(self, *args, **options), send, _encode, decode)

    return send_once


@contextmanager
def unrecorded() -> Iterator[None]:
    with _is_sending.set(True):
        yield


def _describe_task(
    _app: Celery, name: str, args: Any = None, kwargs: Any = None, *_: Any, **__: Any
) -> running.Task:
    return running.Task(name, _without_options([args or (), kwargs or {}]))


def _describe_canvas(
    canvas: Signature, args: Any = None, kwargs: Any = None, *_: Any, **__: Any
) -> running.Task:
    return running.Task(canvas.task, _without_options([canvas, args or (), kwargs or {}]))


def _without_options(value: Any) -> Any:
    """Remove the options of signatures, which have the IDs and the times of this run."""
    if isinstance(value, Signature):
        value = [value.task, value.args, value.kwargs]
    if isinstance(value, dict):
        return {key: _without_options(item) for key, item in value.items()}
    return list(map(_without_options, value)) if isinstance(value, list | tuple) else value


def _encode(result: Any) -> str:
    return json.dumps(None if result is None else result.as_tuple(), default=str)


def _decode(app: Celery, result_class: Callable[[str], Any] | None, parent: Any, text: str | None) -> Any:
    if text is None:
        return app.AsyncResult("unsent")
    stored = json.loads(text)
    result = stored and result_from_tuple(stored, app)
    if parent and stored:  # Celery lists a chain's first task or a chord's header in the sender's children.
        parent.add_trail(_find_root(result))
    return result_class(result.id) if result_class else result  # A task can have its own result backend.


def _find_root(result: Any) -> Any:
    while result.parent is not None:
        result = result.parent
    return result
