"""Find the known queue names, and warn about misspelled ones."""

from collections.abc import Collection

from django.utils.translation import gettext as _

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.parsing import suggest
from django_belay.registry import registry


def get_configured_names() -> set[str]:
    """Return the names of the queues in the settings and in job definitions."""
    return {*conf.served_queues(conf.get()), *(definition.options.queue for definition in registry)}


def get_known_names() -> set[str]:
    """Return the configured names, and those of the queues that were added at runtime."""
    rows = storage_for_client().storage.list_queues()
    # Pausing a misspelled queue also creates a row, with empty options.
    added = {row.name for row in rows if row.opts != {} or not (row.paused or row.paused_nodes)}
    return get_configured_names() | added


def get_spelling_warning(name: str, known: Collection[str] | None = None) -> str:
    """Return a warning if a typed queue name is unknown, or an empty string.

    An unknown queue is not an error, because ``belay_worker --queue`` can serve any queue.
    """
    known = get_known_names() if known is None else known
    if name in known:
        return ""
    match = suggest(name, known)
    if match is not None:
        return _("Unknown queue “%(name)s”. Did you mean “%(match)s”?") % {"name": name, "match": match}
    return _("Unknown queue “%(name)s”. Check the spelling.") % {"name": name}
