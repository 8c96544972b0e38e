"""Parsing and validation of ``BELAY["ALERTS"]``."""

import re
from dataclasses import dataclass

from django.conf import settings

from django_belay.parsing.settings import Section, get_keys, setting


def _read_site_url(section: Section, key: str, default: None) -> str | None:
    url = section.text(key, default)
    if url is not None and not re.fullmatch(r"https?://[^\s/?#@]+(/[^\s?#]*)?", url):
        section.reject_value(key, url, 'Use the address of your site, such as "https://shop.example.org".')
    return url or _default_site_url()


def _default_site_url() -> str | None:
    """Return the address of the first domain name in ``ALLOWED_HOSTS``."""
    if settings.DEBUG:
        return "http://127.0.0.1:8000"
    hosts = (host.lstrip(".") for host in settings.ALLOWED_HOSTS)
    domains = (host for host in hosts if re.fullmatch(r"([\w-]+\.)+[a-zA-Z][\w-]*", host))
    return next((f"https://{domain}{settings.FORCE_SCRIPT_NAME or ''}" for domain in domains), None)


@dataclass(frozen=True, kw_only=True)
class AlertSettings:
    """The options of alerts. Without a handler, they are mailed to ``ADMINS``."""

    handler_path: str | None = setting(None, Section.text, key="HANDLER")
    site_url: str | None = setting(None, _read_site_url, key="SITE_URL")
    delay_s: float = setting(60.0, Section.seconds, key="DELAY", minimum=0.1)


def read_alerts(root: Section, *, default: bool) -> AlertSettings | None:
    """Return the options of alerts, or ``None`` if they are turned off."""
    value = root.values.get("ALERTS", default)
    if isinstance(value, str) and "." in value:
        root.reject_value(
            "ALERTS", value, 'Use True, or a dictionary such as {"HANDLER": "shop.alerts.post"}.'
        )
        return None
    if value is None or (isinstance(value, str | bool) and not root.flag("ALERTS", default)):
        return None
    section = root.subsection("ALERTS", {} if isinstance(value, str | bool) else value)
    section.reject_unknown_keys(get_keys(AlertSettings))
    return AlertSettings(**section.read(AlertSettings))
