"""Storage calls that a worker process makes for a task's process, which then needs no connection for them."""

import itertools
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, cast

from django_belay.engine.isolated.pipe import Pipe
from django_belay.engine.run import Run
from django_belay.exceptions import BelayError, StorageError
from django_belay.storage.base import Storage
from django_belay.storage.base.job_transaction import find_job_transaction


class Call(NamedTuple):
    """A request from a task's process."""

    number: int
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def execute(self, storage: Storage) -> Response:
        try:
            return Response(self.number, getattr(storage, self.method)(*self.args, **self.kwargs))
        except BelayError as error:
            return Response(self.number, error=(type(error), error.args, vars(error)))
        except Exception as error:
            return Response(self.number, error=(StorageError, (f"{type(error).__name__}: {error}",), {}))


class Response(NamedTuple):
    """The result of a call. An error is sent in parts, because its class may not accept its own ``args``."""

    number: int
    value: Any = None
    error: tuple[type[BelayError], tuple[Any, ...], dict[str, Any]] | None = None

    def get(self) -> Any:
        if self.error is None:
            return self.value
        error_class, args, attributes = self.error
        error = error_class.__new__(error_class, *args)
        vars(error).update(attributes)
        raise error


class WorkerLink:
    """A job process's end of its main pipe. Any thread may send a report or forward a call."""

    def __init__(self, pipe: Pipe) -> None:
        self.pipe = pipe
        self.send_lock = threading.RLock()
        self._call_lock = threading.RLock()
        self._numbers = itertools.count()
        self._responses: dict[int, Response] = {}

    def report(self, message: object) -> None:
        with self.send_lock, suppress(OSError):
            self.pipe.send(message)

    def finish(self, message: object) -> None:
        """Send the outcome of a run that has ended, after any call that another thread is making."""
        with self._call_lock, self.send_lock:
            self.pipe.send(message)

    def receive(self) -> Any:
        """Return the next message between runs. Skip the response to a call that a signal handler aborted."""
        while isinstance(message := self.pipe.receive(), Response):
            pass
        return message

    def forward(self, run: Run, own: Storage) -> Storage:
        """Return a storage that forwards a run's calls, and makes those that it cannot forward on ``own``."""
        return cast(Storage, _Methods(partial(self._call, run, own)))

    def _call(self, run: Run, own: Storage, method: str, /, *args: Any, **kwargs: Any) -> Any:
        # A fork must not use the pipe. Behind a pooler, the task's transaction may hold the only connection.
        if not run.is_forked() and not find_job_transaction():
            with self._call_lock:
                if not run.has_ended:
                    return self._exchange(Call(next(self._numbers), method, args, kwargs)).get()
        return getattr(own, method)(*args, **kwargs)

    def _exchange(self, call: Call) -> Response:
        self.report(call)
        while call.number not in self._responses:
            if self.pipe.wait():
                response = self.pipe.receive()
                self._responses[response.number] = response
        return self._responses.pop(call.number)


class _Methods:
    def __init__(self, call: Callable[..., Any]) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, name)
