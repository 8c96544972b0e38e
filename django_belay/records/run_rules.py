"""The rules for what a job's code sees, where they differ between releases or storage backends.

Every run of a job must see the same values, so its step history states the rules that its first run followed. A history
that states none gets what releases before 1.5 gave it: the keys in the storage's own order, no script prefix and no inherited schedule.

A run states a rule only if it makes a difference to the job. If the job's first record is the result of a ``@step``
call, the rules are added to its header. Otherwise they are in the name of a record before it.

The rules about keys apply to ``meta``, and to an input whose own order isn't stored (``arguments.py``). For example, a job on
the journal has the ``meta`` ``{"alice": 1, "bo": 2}``. Its first run sees ``bo`` first, as on PostgreSQL, and
records ``$sharing:rules:jsonb``. If 1.4 started the job, there is no such record, so later runs still see ``alice`` first.
"""

from collections.abc import Collection, Iterable
from typing import Final

from django_belay.contract.job import JSON, Step
from django_belay.contract.names import is_reserved
from django_belay.records.reserved import (
    ATTEMPT_STEP,
    CALL_KEY,
    CLEANUP,
    FIRST_KEY,
    FREE_RETRY,
    ORDER_KEY,
    RULES,
    SHARING,
    THROTTLED,
    UNCONFIRMED,
)
from django_belay.records.step_history import read_header_rules

#: The keys of the job's input and ``meta`` are in PostgreSQL's order, even on the journal.
JSONB_KEYS: Final = "jsonb"
#: They are sorted, even on PostgreSQL, because an earlier release started the job, or one it continues, on the journal.
SORTED_KEYS: Final = "sorted"
#: The URLs of the job and its threads start with ``FORCE_SCRIPT_NAME``.
SITE_URLS: Final = "urls"
#: Only 1.5 stated this. ``reverse()`` lacks the prefix in the threads that don't share the job's context.
OWN_PREFIX: Final = "prefix"
#: No URL has the prefix. A history implies this by stating neither of those rules.
BARE_URLS: Final = "bare"
#: A continuation has the ``cron_name`` and ``cron_slot`` of its first link in ``ctx.job``.
SCHEDULE: Final = "schedule"
#: The OpenTelemetry middleware gives the job the baggage in its ``meta``.
BAGGAGE: Final = "baggage"

_UNRELATED_TO_CODE: Final = (ATTEMPT_STEP, CLEANUP, FREE_RETRY, SHARING, THROTTLED, UNCONFIRMED)


def is_call(name: str) -> bool:
    """Return whether a record may depend on what the job's code has seen."""
    return not name.startswith(_UNRELATED_TO_CODE) or name.startswith(CALL_KEY)


def inherits_sorted_keys(meta: JSON) -> bool:
    """Return whether a job on the journal continues one that an earlier release started, or is a fork of such a job."""
    if not isinstance(meta, dict):
        return False
    return meta[ORDER_KEY] == SORTED_KEYS if ORDER_KEY in meta else FIRST_KEY in meta


def get_url_rule(rules: Collection[str]) -> str:
    return next((rule for rule in (SITE_URLS, OWN_PREFIX) if rule in rules), BARE_URLS)


def join_rules(rules: Iterable[str]) -> str:
    """Return the stored form of some rules, such as ``"jsonb+urls"``."""
    return "+".join(sorted(rules))


def read_record_rules(name: str, value: bytes | None) -> list[str]:
    """Return the rules that one record states."""
    if name.startswith(RULES):
        return name.removeprefix(RULES).split("+")
    text = None if is_reserved(name) or value is None else read_header_rules(value)
    return text.split("+") if text else []


def read_rules(steps: Iterable[Step]) -> set[str] | None:
    """Return the rules that a history states, or ``None`` if nothing in it depends on them yet."""
    rules: set[str] = set()
    has_calls = has_result = False
    for step in steps:
        has_calls = has_calls or is_call(step.name)
        # Only the first result can have rules in its header.
        if not has_result or step.name.startswith(RULES):
            rules.update(read_record_rules(step.name, step.value))
            has_result = has_result or not is_reserved(step.name)
    return rules if has_calls else None
