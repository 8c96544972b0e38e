"""Describe how long a job is kept."""

from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api.formatting import format_duration
from django_belay.contract.job import JSON
from django_belay.contract.state import State, is_terminal
from django_belay.records.reserved import CLEANUP
from django_belay.records.retention import Group, get_stored_period
from django_belay.registry import registry


def describe_retention(kind: str, state: State, meta: JSON) -> str:
    """Return a job's period, or one for each state that it can end in. This is empty if only the setting applies."""
    policy = registry.add_retention(conf.get().retention_policy)
    states: tuple[State, ...] = (state,) if is_terminal(state) else ("succeeded", "failed", "cancelled")
    groups = [Group(one, get_stored_period(meta, one), kind) for one in states]
    if kind.removeprefix(CLEANUP) not in policy.kinds and not any(group.stored for group in groups):
        return ""
    periods = {one.state: format_duration(policy.get_group_period(one)) or _("no limit") for one in groups}
    if len(set(periods.values())) == 1:
        return periods[states[0]]
    return (
        _("%(succeeded)s if it succeeds, %(failed)s if it fails, %(cancelled)s if it is cancelled") % periods
    )
