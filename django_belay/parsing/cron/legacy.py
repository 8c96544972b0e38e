"""Keep the days of the schedules that were written for 1.5 or earlier.

Those releases took every day field but a lone ``*`` for a restriction, so ``0 0 */2 * MON`` ran on odd days and on
Mondays. In crontab(5), it runs on odd Mondays. ``put()`` now stores that as ``0 0 */2 * &MON``, so a row without
the ``&`` has the earlier meaning, and is read as ``0 0 1-31/2 * MON``.
"""

from contextlib import suppress
from functools import lru_cache

from django_belay.exceptions import InvalidCron
from django_belay.parsing.cron import find_ambiguous_fields, require_both_days, split_fields


@lru_cache(maxsize=16_384)
def read_stored(expression: str) -> str:
    """Return an expression that has the days of a stored one."""
    texts = find_ambiguous_fields(expression)
    if texts is None:
        return expression
    minute, hour, days, month, weekdays = texts
    return " ".join([minute, hour, days.replace("*", "1-31"), month, weekdays.replace("*", "0-6")])


def to_stored_expression(expression: str, *, stored: str | None) -> str:
    """Return the text to store. Repeating the day fields of an old row, as a deployment may, keeps its days."""
    if stored and (old := find_ambiguous_fields(stored)):
        with suppress(InvalidCron):  # An interval has no fields.
            new = split_fields(expression)
            if _get_days(new) == _get_days(old):
                return expression
            # An edit returns the day fields as it read them, and the next deployment must still find its own.
            if _get_days(new) == _get_days(split_fields(read_stored(stored))):
                return " ".join([*new[:2], old[2], new[3], old[4]])
    return require_both_days(expression)


def _get_days(texts: list[str]) -> tuple[str, str]:
    return texts[2], texts[4]


def check_days(expression: str) -> None:
    """Raise ``InvalidCron`` if an expression of the settings ran on other days in 1.5."""
    if find_ambiguous_fields(expression):
        raise InvalidCron(
            f"The days of {expression!r:.80} differ between cron and django_belay 1.5. Write "
            f"{require_both_days(expression)!r} for the dates that match both day fields, as in cron, or "
            f"{read_stored(expression)!r} to keep those that match either."
        )
