"""Run the project's Celery scheduler in the supervisor of one worker at a time."""

import threading
import time
from contextlib import suppress

from celery import Celery, signals
from celery.beat import Scheduler, Service
from django.apps import apps
from django.db import DatabaseError, close_old_connections, connections

from django_belay import conf
from django_belay.contrib.celery import beat
from django_belay.contrib.celery.beat_history import History
from django_belay.contrib.celery.beat_scheduler import DefaultScheduler, HostedMixin
from django_belay.contrib.celery.worker import show_logs
from django_belay.engine.loop import Loop
from django_belay.engine.supervisor.role import Role
from django_belay.engine.supervisor.scheduler import MAX_CLOCK_SKEW
from django_belay.engine.telemetry import cron_log
from django_belay.exceptions import ConfigurationError
from django_belay.records.reserved import CRON_SCOPE
from django_belay.storage.base import Storage

HOST_SIGNAL = "beat host"
#: How often a waiting worker checks the host's lease, and how old the host's view of pauses can be.
POLL_S = 1.0
STOP_S = 3.0


def start_scheduler(app: Celery, history: History) -> Scheduler:
    """Create the project's scheduler as ``celery beat`` does, and bring it up to date with ``history``."""
    app.set_current()
    base = beat.find_scheduler(app) or DefaultScheduler
    service = Service(app, scheduler_cls=type(base.__name__, (HostedMixin, base), {"history": history}))
    scheduler = service.scheduler
    if hasattr(scheduler, "lock_key"):  # RedBeat's own lock would outlast a killed host by 25 minutes.
        scheduler.lock_key = None
    signals.beat_init.send(sender=service)
    scheduler.catch_up()
    return scheduler


class BeatHost:
    """Hosts the scheduler while this worker holds the lease on it.

    The lease only keeps other workers from doing the same work. ``History`` makes each run happen once, even
    while two workers believe that they hold it.
    """

    def __init__(self, app: Celery, storage: Storage) -> None:
        self._app = app
        self._storage = storage
        self._role = Role(storage, CRON_SCOPE, HOST_SIGNAL, ttl=conf.get().lease_ttl / 3)
        self._stopping = threading.Event()
        self._has_checked_rows = False
        self._loop = Loop("celery-beat", self._run, interval_s=POLL_S, log=cron_log)

    def start(self) -> None:
        self._loop.start()

    def stop(self, *, wait: bool) -> None:
        """Hand the scheduler over to another worker."""
        self._stopping.set()
        self._loop.stop()
        if wait:
            self._loop.join(STOP_S)

    def _run(self) -> None:
        try:
            self._report_rows()
            if beat.find_scheduler(self._app) is None and not beat.get_entries(self._app):
                self._loop.stop()
                return
            self._check_clock()
            if self._role.claim(self._stopping):
                self._host()
        finally:
            connections.close_all()
            if self._stopping.is_set():
                self._role.release()

    def _report_rows(self) -> None:
        """Log what ``check`` finds only if it may read the database."""
        if not self._has_checked_rows and apps.is_installed("django_celery_beat"):
            from django_belay.contrib.celery import beat_rows

            with suppress(DatabaseError):
                for problem in beat_rows.find_problems(self._app, self._storage.list_crons()):
                    cron_log.warning("%s", problem)
        self._has_checked_rows = True

    def _host(self) -> None:
        history = History(self._app, self._storage, self._stopping)
        show_logs(self._app)
        scheduler = start_scheduler(self._app, history)
        cron_log.info("This worker now runs Celery's scheduler.")
        try:
            tick_at = read_at = renewed_at = time.monotonic()
            renewal_s = self._role.ttl.total_seconds() / 3
            while not self._stopping.wait(min(tick_at, renewed_at + renewal_s) - time.monotonic()):
                if (now := time.monotonic()) >= renewed_at + renewal_s:
                    self._check_clock()
                    if not self._role.renew():
                        return
                    renewed_at = now
                if now >= read_at + POLL_S:
                    read_at = now
                    if history.refresh():
                        scheduler.catch_up()
                if now >= tick_at:
                    close_old_connections()
                    delay_s = scheduler.tick() or 0
                    tick_at = time.monotonic() + delay_s
                    history.save()
                    # Keep the scheduler's own records current, because a worker can be killed.
                    if delay_s > 0:
                        scheduler.sync()
        finally:
            scheduler.close()

    def _check_clock(self) -> None:
        """Refuse to host with a clock set ahead. A run recorded in the future would suspend its schedule."""
        now = self._storage.read_clock()
        if time.time() - now.timestamp() > MAX_CLOCK_SKEW.total_seconds():
            raise ConfigurationError("Celery's scheduler does not run on a machine whose clock is set ahead.")
