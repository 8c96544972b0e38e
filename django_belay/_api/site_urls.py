"""Start the URLs of jobs and their threads with ``FORCE_SCRIPT_NAME``, as in a management command.

Django sets the prefix only in the main thread's context, and every run has its own. A prefix that the project sets,
for example in a receiver of ``job_started``, takes precedence. See ``records/run_rules.py`` for jobs that saw no prefix.
"""

from collections.abc import Callable
from contextvars import ContextVar

from django.conf import settings

from django_belay._compat.urls import fix_file_urls, supply_script_prefix, vary_file_urls
from django_belay.engine.caller.current import find_caller
from django_belay.records.run_rules import OWN_PREFIX, SITE_URLS

_own_rule: ContextVar[str | None] = ContextVar("belay_url_rule", default=None)


def install() -> Callable[[str], None] | None:
    """Return the hook that applies a job's rule to its own context, or ``None`` if the site has no prefix."""
    if settings.FORCE_SCRIPT_NAME in (None, "", "/"):
        return None
    supply_script_prefix(_get_prefix)
    fix_file_urls()
    return follow_rule


def follow_rule(rule: str) -> None:
    _own_rule.set(rule)
    if rule not in (SITE_URLS, OWN_PREFIX):
        vary_file_urls(_has_prefixed_files)


def _find_rule() -> str:
    caller = None if _own_rule.get() else find_caller()
    return _own_rule.get() or (caller[0].url_rule if caller else SITE_URLS)


def _get_prefix() -> str:
    name, rule = settings.FORCE_SCRIPT_NAME, _find_rule()
    has_prefix = rule == SITE_URLS or (rule == OWN_PREFIX and _own_rule.get())
    return f"{name.removesuffix('/')}/" if name and has_prefix else "/"


def _has_prefixed_files() -> bool:
    return _find_rule() in (SITE_URLS, OWN_PREFIX)
