"""Reaching a journal from a Django process: through its owner, whom a client starts where there is none.

Where no process can be started (``auto_serve`` off, an embedded interpreter, settings without a module),
a client owns the store for its own operation and gives it up again.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from django.conf import ENVIRONMENT_VARIABLE

from django_belay import conf
from django_belay.engine.launcher import child_environment
from django_belay.exceptions import JournalLocked, Unavailable
from django_belay.storage.journal.index.indexer import start_index
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Dialer
from django_belay.storage.journal.rpc.directory import Place
from django_belay.storage.journal.rpc.handshake import Terms
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from django_belay.storage.journal.store.store import JournalStore

#: Opening a larger store takes more than a moment: that is not for a web request.
MAX_OWN_BYTES: Final = 32 * 2**20
#: How long an owner that is dead, or handing over, is waited for.
WAIT_S: Final = 5.0
PATIENCE_S: Final = 10.0
#: How long a worker's process leaves it to the supervisor to take over, which needs no new process for that.
SUPERVISOR_S: Final = 1.0


def place_of(options: conf.JournalOptions) -> Place:
    """The directory of the settings."""
    return Place(Path(options.directory))


def owner_options(options: conf.JournalOptions, *, idle_exit_s: float | None = None) -> OwnerOptions:
    """How the settings want the store to be owned."""
    found = conf.get()
    sized: dict[str, Any] = {} if options.segment_bytes is None else {"segment_bytes": options.segment_bytes}
    return OwnerOptions(
        durability=options.durability,
        validated_filesystem=options.validated_filesystem,
        profile=options.profile,
        retention=found.retention,
        lease_ttl=timedelta(seconds=found.lease_ttl),
        idle_exit_s=idle_exit_s,
        index=start_index,
        **sized,
    )


def open_owner(
    place: Place, options: conf.JournalOptions, *, wait_s: float, idle_exit_s: float | None = None
) -> Owner:
    """Own the directory in this process; it serves nobody yet.

    Raises:
        JournalLocked: Another process owns it.
    """
    return Owner.open(
        place, owner_options(options, idle_exit_s=idle_exit_s), now=conf.clock().now(), wait_s=wait_s
    )


def serve_from_here(place: Place, options: conf.JournalOptions) -> Owner | None:
    """Own the directory in this process and serve it; ``None`` where another process is quicker."""
    try:
        owner = open_owner(place, options, wait_s=WAIT_S)  # the scribe of a killed owner may hold it yet
    except JournalLocked:
        return None
    try:
        owner.start()
    except BaseException:
        owner.close()
        raise
    return owner


# -- through the owner ------------------------------------------------------------


def remote_store(
    options: conf.JournalOptions,
    *,
    connections: int = 64,
    start: Callable[[], None] | None = None,
    after_s: float = 0.0,
) -> RemoteStore:
    """The storage through the directory's owner, started by ``start`` where there is none for ``after_s``."""
    place = place_of(options)
    dial = Dialer(place, start=start or starter(place, options), after_s=after_s)
    terms = Terms(durability=options.durability, profile=options.profile)
    return RemoteStore(dial, connections=connections, patience_s=PATIENCE_S, terms=terms)


# -- owning for a moment -------------------------------------------------------------


class MomentaryOwner:
    """Every operation of the storage: by the owner where there is one, else by this process for that long."""

    def __init__(self, options: conf.JournalOptions) -> None:
        self._options = options
        self._place = place_of(options)
        self._remote = remote_store(options, connections=4, start=self._stand_in)
        self._owning = threading.Lock()
        self._standing_in: Owner | None = None
        self._has_owned = False

    capabilities = JournalStore.capabilities

    def listener(self) -> Any:
        """Nobody sends hints where nobody serves."""
        # Not by the store that stands in for an owner: who listens only needs none.
        return remote_store(self._options).listener() if self._place.has_owner() else None

    def close(self) -> None:
        """Close what connections there are."""
        self._remote.close()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not callable(getattr(JournalStore, name, None)):
            raise AttributeError(name)
        return partial(self._call, name)

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        deadline = time.monotonic() + PATIENCE_S
        while True:
            if self._place.has_owner():
                try:
                    return getattr(self._remote, name)(*args, **kwargs)
                finally:
                    self._stand_down()
            try:
                with self._owning, self._owned() as store:
                    return getattr(store, name)(*args, **kwargs)
            except JournalLocked:
                if time.monotonic() >= deadline:
                    raise

    def _stand_in(self) -> None:
        """The owner ended while it was asked: serve what is sent again, which may be done already."""
        self._check_store()
        owner = serve_from_here(self._place, self._options)
        if owner is not None:
            self._standing_in = owner

    def _stand_down(self) -> None:
        """Another thread that is served just now stands in itself."""
        owner, self._standing_in = self._standing_in, None
        if owner is not None:
            owner.close()

    @contextmanager
    def _owned(self) -> Iterator[JournalStore]:
        self._check_store()
        with open_owner(self._place, self._options, wait_s=WAIT_S) as owner:
            self._has_owned = True
            yield owner.storage

    def _check_store(self) -> None:
        if self._has_owned:
            self._place.check_still_there()
        size = store_bytes(self._place)
        if size > MAX_OWN_BYTES:
            raise Unavailable(
                f"nobody serves the journal {self._place.directory}, no owner is started from here "
                f"({why_not_started(self._options)}), and its {size // 2**20} MiB are too much to read for one "
                "operation: run 'manage.py belay_worker' or 'manage.py belay_journal serve'"
            )


def store_bytes(place: Place) -> int:
    """What opening the store would read."""
    total = 0
    for folder, _, names in os.walk(place.store):
        for name in names:
            try:
                total += os.stat(os.path.join(folder, name)).st_size
            except FileNotFoundError:  # a compaction has just removed it
                continue
    return total


# -- a worker's supervisor -----------------------------------------------------------


class SupervisedStore:
    """The storage of a worker's supervisor, which owns the store while it can.

    Where another process owns it, operations go there, and when that one ends this one takes over.
    """

    def __init__(self, options: conf.JournalOptions) -> None:
        self._options = options
        self._place = place_of(options)
        self._owner: Owner | None = None
        self._remote = remote_store(options, connections=6, start=self._take_over)
        self._take_over()

    capabilities = JournalStore.capabilities

    def listener(self) -> Any:
        """One that goes on with the next owner, also where this process owns the store now."""
        return self._remote.listener()

    def close(self) -> None:
        """Hand over."""
        self._remote.close()
        if self._owner is not None:
            self._owner.close()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._current(), name)

    def _current(self) -> JournalStore | RemoteStore:
        """An owner that gave itself up (a full disk, a dead scribe) is asked nothing more."""
        owner = self._owner
        return self._remote if owner is None or owner.ended.is_set() else owner.storage

    def _take_over(self) -> None:
        if self._owner is not None:
            self._place.check_still_there()
        owner = serve_from_here(self._place, self._options)
        if owner is not None:  # else it is served, or will be: the dialer asks again
            self._owner = owner


if TYPE_CHECKING:  # a project on PostgreSQL comes by here, too
    from django_belay.storage.journal.rpc.directory import Place

#: An owner that a client started ends when nobody has been connected for so long.
IDLE_EXIT_S: Final = 60
#: What this process has started: it may serve already, or be on its way.
started: Final[list[subprocess.Popen[bytes]]] = []


def why_not_started(options: conf.JournalOptions) -> str | None:
    """What keeps this process from starting an owner; ``None`` when nothing does."""
    if not options.auto_serve:
        return "auto_serve is off"
    for embedding in ("uwsgi", "mod_wsgi"):
        if embedding in sys.modules:
            return f"this interpreter is embedded in {embedding}"
    if not sys.executable or "python" not in os.path.basename(sys.executable).lower():
        return f"this process runs no Python of its own (sys.executable is {sys.executable!r})"
    if not os.environ.get(ENVIRONMENT_VARIABLE):
        return f"the settings have no module ({ENVIRONMENT_VARIABLE} is not set)"
    return None


def start_detached(place: Place) -> None:
    """Start ``belay_journal serve`` in a session of its own; returns at once."""
    command = [sys.executable, "-P", "-m", "django_belay.management", "belay_journal", "serve"]
    log = place.open_log()
    try:
        process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [*command, str(place.directory), "--idle-exit", str(IDLE_EXIT_S)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env=child_environment(),
        )
    finally:
        os.close(log)
    started.append(process)
    # It outlives this process, or else ends as its child: somebody must take note of that.
    threading.Thread(target=process.wait, name="belay-journal-started", daemon=True).start()


def starter(place: Place, options: conf.JournalOptions) -> Callable[[], None] | None:
    """What starts an owner from here, if anything may."""
    return partial(start_detached, place) if why_not_started(options) is None else None
