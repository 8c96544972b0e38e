"""Keeps a ``QueueHandler`` working in a fork, where the thread of its ``QueueListener`` does not exist.

If no listener reads an in-process queue any longer, its handlers get a new queue, and a new thread passes the
records to the inherited listener. The old queue cannot be reused, because its locks still count the parent's
thread. Any other queue, such as that of ``multiprocessing``, still reaches the parent's listener.
"""

import logging
import os
import sys
import threading
from contextlib import suppress
from logging.handlers import QueueHandler, QueueListener
from queue import Full, Queue, SimpleQueue
from typing import Any, Final

from django_belay._compat.cpython import list_loggers
from django_belay._compat.process_forks import find_objects, get_listener_thread, request_listener_stop

LOG_QUEUE_CLASSES: Final = (QueueHandler, QueueListener)
#: A slow or blocked log handler must leave time for the exit handlers.
_FLUSH_TIMEOUT_S: Final = 2.0


class _Relay(QueueListener):
    """Passes records to an inherited listener, which has ``handle()`` like a handler."""

    queue: Queue[Any]

    def handle(self, record: logging.LogRecord | threading.Event) -> None:
        if isinstance(record, threading.Event):
            record.set()
        else:
            super().handle(record)

    def flush(self) -> None:
        reached = threading.Event()
        with suppress(Full):
            self.queue.put(reached, timeout=_FLUSH_TIMEOUT_S)
            reached.wait(_FLUSH_TIMEOUT_S)


class LogQueues:
    """The queue handlers and listeners of a fork."""

    def __init__(self) -> None:
        self._inherited: list[Any] = []
        self._relays: list[_Relay] = []
        self._has_warned = False

    def inherit(self, objects: list[Any]) -> None:
        self._inherited += objects

    def resume(self) -> None:
        """Replace the lost threads. Call this after the project has had the chance to do so itself."""
        handlers, listeners = self._find()
        self._relays = _start_relays(handlers, listeners)
        if threading.active_count() == 1 and any(map(_needs_listener, handlers)):
            self._warn()

    def flush(self) -> None:
        """Wait a limited time for the records that have been queued so far."""
        for relay in filter(_is_running, self._relays):
            relay.flush()

    def detach(self) -> None:
        """Keep ``listener.stop()`` in this process from stopping the parent's listener through a shared queue."""
        for obj in self._inherited:
            if isinstance(obj, QueueListener) and not _has_local_queue(obj) and not _is_running(obj):
                obj.queue = SimpleQueue()

    def close(self) -> None:
        """Wait until the records of this process have been handled."""
        handlers, listeners = self._find()
        running = [*filter(_is_running, listeners), *_start_relays(handlers, listeners)]
        for listener in running:
            request_listener_stop(listener)
        for thread in filter(None, map(get_listener_thread, running)):
            thread.join()
        unread = [one.queue for one in handlers if _needs_listener(one) and not _is_read(one, running)]
        if any(map(_take_own_records, unread)):
            self._warn()

    def _find(self) -> tuple[list[QueueHandler], list[QueueListener]]:
        """Return the handlers and listeners that have an in-process queue."""
        found = {id(obj): obj for obj in self._inherited + find_objects(lambda cls: cls in LOG_QUEUE_CLASSES)}
        objects = list(filter(_has_local_queue, found.values()))
        handlers = [obj for obj in objects if isinstance(obj, QueueHandler)]
        return handlers, [obj for obj in objects if isinstance(obj, QueueListener)]

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            sys.stderr.write(
                "The records of a QueueHandler are lost in this forked process, where nothing reads its queue. "
                "Start a logging.handlers.QueueListener for it on import, or create a new queue and thread in "
                "each fork with os.register_at_fork(after_in_child=...).\n"
            )


def _start_relays(handlers: list[QueueHandler], listeners: list[Any]) -> list[_Relay]:
    running = list(filter(_is_running, listeners))
    relays = []
    for listener in listeners:
        unread = [one for one in handlers if one.queue is listener.queue and not _is_read(one, running)]
        if unread and get_listener_thread(listener) is not None:
            queue: Queue[Any] = Queue(getattr(listener.queue, "maxsize", 0))
            relay = _Relay(queue, listener)
            for handler in unread:
                handler.queue = queue
            relay.start()
            for record in _take_own_records(listener.queue):
                queue.put(record)
            relays.append(relay)
    return relays


def _take_own_records(queue: Any) -> list[Any]:
    """Empty a queue without waiting for a lock. Discard the parent's records, which the parent handles."""
    if isinstance(queue, Queue):
        records = list(queue.queue)
        queue.queue.clear()
    else:
        records = [queue.get_nowait() for _ in range(queue.qsize())]
    return [record for record in records if getattr(record, "process", None) == os.getpid()]


def _needs_listener(handler: QueueHandler) -> bool:
    """Return whether a logger uses the handler. A subclass does not count, as it may read its queue itself."""
    loggers = [logging.root, *(one for one in list_loggers().values() if isinstance(one, logging.Logger))]
    return type(handler) is QueueHandler and any(handler in logger.handlers for logger in loggers)


def _has_local_queue(obj: QueueHandler | QueueListener) -> bool:
    return isinstance(getattr(obj, "queue", None), Queue | SimpleQueue)


def _is_read(handler: QueueHandler, listeners: list[QueueListener]) -> bool:
    return any(listener.queue is handler.queue for listener in listeners)


def _is_running(listener: QueueListener) -> bool:
    thread = get_listener_thread(listener)
    return thread is not None and thread.is_alive()
