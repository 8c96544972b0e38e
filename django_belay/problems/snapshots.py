"""Describe the holder of PostgreSQL's oldest snapshot, which keeps vacuum from removing newer dead rows."""

from collections.abc import Mapping
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.formatting import format_number
from django_belay.problems.base import format_name


def describe_snapshot(stats: Mapping[str, Any]) -> str:
    """Return the snapshot's holder and age, or an empty string if there is none."""
    if not stats["snapshot_holder"]:
        return ""
    holders = {
        "session": _("%(name)s, process %(pid)s"),
        "replica": _("replica %(name)s, process %(pid)s"),
        "slot": _("replication slot %(name)s"),
        "prepared": _("prepared transaction %(name)s"),
    }
    name = format_name(stats["snapshot_name"] or "") or _("an unnamed client")
    holder = holders[stats["snapshot_holder"]] % {"name": name, "pid": stats["snapshot_pid"]}
    if database := stats["snapshot_database"]:
        holder = _("%(holder)s in database %(database)s") % {
            "holder": holder,
            "database": format_name(database),
        }
    age = stats["snapshot_age"]
    text = ngettext("%(holder)s (%(count)s transaction old)", "%(holder)s (%(count)s transactions old)", age)
    return text % {"holder": holder, "count": format_number(age)}


def has_transaction_stats(stats: Mapping[str, Any]) -> bool:
    """Return whether the oldest open transaction is known, or known to be none.

    The start of another role's transaction is hidden, although its snapshot is not.
    """
    return stats["transaction_s"] is not None or not (stats["snapshot_holder"] or stats["unreadable_views"])


def describe_release(stats: Mapping[str, Any]) -> str:
    """Return a sentence that says how to release the snapshot."""
    match stats["snapshot_holder"]:
        case "session":
            text = _("Wait for its transaction to end, or run SELECT pg_terminate_backend(%(pid)s).")
            return text % {"pid": stats["snapshot_pid"]}
        case "prepared":
            return _("End it with COMMIT PREPARED or ROLLBACK PREPARED.")
        case "slot" if stats["snapshot_pid"] is None:
            return _("Reconnect its replica, or drop the slot with pg_drop_replication_slot().")
    return _("End the oldest transaction on the replica, or turn off its hot_standby_feedback.")
