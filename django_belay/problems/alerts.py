"""Send new problems and recoveries to ``ADMINS`` or to the project's handler."""

import inspect
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from asgiref.sync import async_to_sync
from django.apps import apps
from django.conf import settings
from django.core.mail import mail_admins
from django.db import connections
from django.urls import NoReverseMatch, reverse
from django.utils import translation
from django.utils.http import urlencode
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay import conf
from django_belay.engine.loop import Loop
from django_belay.engine.supervisor.role import Role
from django_belay.engine.supervisor.scheduler import TIMINGS_REFRESH
from django_belay.exceptions import BelayError
from django_belay.problems.base import Link, Problem
from django_belay.problems.rules import describe_outage, examine
from django_belay.problems.tracker import Tracker
from django_belay.records.reserved import ALERTS_SCOPE
from django_belay.signals import job_enqueued
from django_belay.storage.base import Storage
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.alerts")

CHECKS_PER_DELAY: Final = 4
#: Neither Django's SMTP backend nor ``urlopen()`` has a timeout by default.
SEND_TIMEOUT_S: Final = 120.0
STOP_S: Final = 3.0
MAX_LISTED: Final = 20
MAX_SUBJECT: Final = 120

_enqueued: ContextVar[list[str]] = ContextVar("belay_alert_jobs")


@dataclass(slots=True, kw_only=True, frozen=True)
class Alert:
    """A message about problems that began or ended. It is the argument of an alert handler.

    Attributes:
        subject: A summary in one line.
        text: The whole message as plain text, with links to the admin.
        new: The problems that began or got worse.
        resolved: The problems that ended, as they were announced.
    """

    subject: str
    text: str
    new: Sequence[Problem]
    resolved: Sequence[Problem]


@contextmanager
def watch_problems(storage: Storage) -> Iterator[None]:
    """Send alerts from a background thread during the block, if ``ALERTS`` is set."""
    if (options := conf.get().alerts) is None:
        yield
        return
    watcher = Watcher(storage, options)
    loop = Loop("alerts", watcher.check, interval_s=watcher.interval_s, log=logger, wake=watcher.stopping.set)
    loop.start()
    try:
        yield
    finally:
        loop.stop()
        if loop.join(STOP_S) and watcher.role.is_held:
            watcher.role.release()


class Watcher:
    """Checks for problems while this process has the role. What was announced is stored for its successor."""

    def __init__(self, storage: Storage, options: conf.AlertSettings) -> None:
        self._storage = storage
        self._options = options
        self._handler = conf.import_callable("ALERTS", path) if (path := options.handler_path) else _mail
        self._outage = Tracker(options.delay_s)
        self._unsaved: Tracker | None = None
        self.interval_s = options.delay_s / CHECKS_PER_DELAY
        ttl = max(timedelta(seconds=options.delay_s), conf.get().lease_ttl)
        self.role = Role(storage, ALERTS_SCOPE, "sender", ttl=ttl)
        self.stopping = threading.Event()

    def check(self) -> None:
        """Look for problems once, and announce the changes that are due."""
        try:
            outage = self._check_cluster()
        except BelayError as error:
            outage = [describe_outage(error)] if self.role.is_held else []
        finally:
            connections.close_all()
        # Nothing can be stored during an outage. The process that last had the role remembers it instead, and
        # also announces its end.
        self._announce(self._outage, outage)

    def _check_cluster(self) -> list[Problem]:
        """Handle all problems except an unavailable storage backend, which is returned."""
        if self._unsaved is not None:
            self._save(self._unsaved)
        if not self.role.claim(self.stopping):
            return []
        metrics, problems = examine()
        if metrics is None:
            return problems
        if self.role.renew():
            tracker = Tracker(self._options.delay_s)
            stored = self._storage.find_signal([ALERTS_SCOPE], "seen")
            tracker.load(before := stored.payload if stored else [])
            if self._announce(tracker, problems):
                self._unsaved = tracker  # If saving fails, the next check must not repeat the message.
            is_old = stored and stored.inserted_at and metrics.now - stored.inserted_at > TIMINGS_REFRESH
            if tracker.dump() != before or is_old:
                self._save(tracker)
        return []

    def _save(self, tracker: Tracker) -> None:
        self._storage.write_signal(ALERTS_SCOPE, "seen", tracker.dump(), now=conf.clock().now())
        self._unsaved = None

    def _announce(self, tracker: Tracker, problems: Sequence[Problem]) -> bool:
        """Update a tracker, and return whether an alert was sent."""
        now = conf.clock().now().timestamp()
        tracker.observe(problems, now)
        if not (due := tracker.find_due(now)):
            return False
        new = [problem for problem in problems if problem.key in due]
        resolved = [
            Problem(key, entry.level, entry.text, queue=entry.queue)
            for key, entry in due.items()
            if not entry.is_present
        ]
        try:
            self._send(build_alert(new, resolved, self._options.site_url))
        except Exception:
            logger.exception("Could not send an alert. Trying again in %g s.", self._options.delay_s)
            tracker.postpone(due, conf.clock().now().timestamp())
            return False
        tracker.mark_announced(due, new)
        return True

    def _send(self, alert: Alert) -> None:
        """Call the handler in a thread that can be abandoned, and keep the role meanwhile."""
        done: Future[list[str]] = Future()
        threading.Thread(
            target=_call, args=(self._handler, alert, done), name="belay-alert", daemon=True
        ).start()
        deadline = time.monotonic() + SEND_TIMEOUT_S
        while not wait([done], self.interval_s).done:
            if time.monotonic() > deadline:
                raise TimeoutError(f"The alert was not sent within {SEND_TIMEOUT_S:g} s.")
            with suppress(BelayError):
                self.role.renew()
        if kinds := done.result():
            logger.warning(
                "Sending an alert enqueued a %s job, which waits for a worker. To be alerted when no workers "
                'are running, set a "HANDLER" in BELAY["ALERTS"] that needs no job. The alert: %s',
                kinds[0],
                alert.subject,
            )
        else:
            logger.info("Sent an alert: %s", alert.subject)


def _call(handler: Callable[[Alert], Any], alert: Alert, done: Future[list[str]]) -> None:
    """Call a handler. The result is the kinds of the jobs that it enqueued, as a mail backend may."""
    try:
        with _record_enqueued() as kinds:
            (async_to_sync(handler) if inspect.iscoroutinefunction(handler) else handler)(alert)
        done.set_result(kinds)
    except Exception as error:
        done.set_exception(error)
    finally:
        connections.close_all()


@contextmanager
def _record_enqueued() -> Iterator[list[str]]:
    kinds: list[str] = []

    def record(sender: str, **_kwargs: Any) -> None:
        if _enqueued.get(None) is kinds:  # Other threads may enqueue jobs meanwhile.
            kinds.append(sender)

    _enqueued.set(kinds)
    job_enqueued.connect(record)
    try:
        yield kinds
    finally:
        job_enqueued.disconnect(record)


def _mail(alert: Alert) -> None:
    mail_admins(alert.subject, alert.text)


def build_alert(new: Sequence[Problem], resolved: Sequence[Problem], site_url: str | None) -> Alert:
    """Write the message for problems that began and ended."""
    labels = {"error": _("Error"), "warning": _("Warning")}
    lines = [(f"{labels[problem.level]}: {problem.text}", problem.links[:1]) for problem in new]
    lines += [(_("Resolved: %(problem)s") % {"problem": _drop_advice(problem)}, ()) for problem in resolved]
    if len(lines) == 1:
        subject = lines[0][0]
    elif new:
        subject = ngettext("%(count)s new problem with jobs", "%(count)s new problems with jobs", len(new))
        subject %= {"count": len(new)}
    else:
        subject = _("Resolved: %(count)s problems with jobs") % {"count": len(resolved)}
    parts = ["\n".join([line, *_get_urls(links, site_url)]) for line, links in lines[:MAX_LISTED]]
    if more := len(lines[MAX_LISTED:]):
        parts.append(ngettext("%(count)s more", "%(count)s more", more) % {"count": more})
    parts += [f"{_('Overview')}: {url}" for url in _get_urls([Link("", "overview")], site_url)]
    subject = subject if len(subject) <= MAX_SUBJECT else f"{subject[:MAX_SUBJECT]}…"
    return Alert(subject=subject, text="\n\n".join(parts), new=new, resolved=resolved)


def _drop_advice(problem: Problem) -> str:
    """Return a problem's first sentence. A full stop in its subject's name, or in an abbreviation, doesn't end that."""
    text, name = problem.text, problem.key.partition(":")[2]
    start = text.find(name) + len(name) if ". " in name else 0
    # The first alternative skips the space inside a duration such as "2 Std. 5 Min.".
    stops = re.finditer(r"\d \w+\. (?=\d)|(?<=\.) (?=(.))", text)
    ends = (stop.start() for stop in stops if stop[1] and not stop[1].islower())
    return text[: next((end for end in ends if end >= start), None)]


def _get_urls(links: Sequence[Link], site_url: str | None) -> Iterator[str]:
    if not apps.is_installed("django.contrib.admin"):
        return
    from django.contrib.admin.utils import quote

    language = translation.get_language() or settings.LANGUAGE_CODE
    with suppress(LookupError):  # i18n_patterns() serves the default language, "en-us", under /en/.
        language = translation.get_supported_language_variant(language)
    for link in links:
        try:
            with translation.override(language):
                path = reverse(f"admin:belay_{link.page}", args=[quote(arg) for arg in link.args])
        except NoReverseMatch:  # The project does not serve this page.
            continue
        except Exception as error:  # Importing the URLconf runs the project's code. Send the alert anyway.
            logger.warning("Could not build an alert's link, because the URLconf does not load: %r", error)
            continue
        yield f"{(site_url or '').rstrip('/')}{path}{'?' if link.query else ''}{urlencode(link.query)}"
