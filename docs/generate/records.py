"""The page of stored records, from ``django_belay/records/reserved.py``."""

from __future__ import annotations

from django_belay.records.reserved import RECORDS, Lifetime, Place, Trait
from docs.generate.common import NOTICE

HEAD = f"""# Stored records

{NOTICE}

django_belay keeps its own records in the `belay_*` tables under reserved names. Use this page to identify one
that you see in a query or an export, and don't write them yourself. An export copies them with their tables.

A record is kept while its job exists, unless its group says otherwise. *Hidden* means that lists omit it, and
*not forked* that a fork omits it or writes its own.
"""
#: The heading and the introduction for each place that holds records.
PLACES = {
    Place.STEP: (
        "Steps",
        "Names in `belay_steps`. Erasing a job replaces their values, and the names that are not in `KEPT_STEPS`.",
    ),
    Place.SIGNAL: (
        "Signals",
        "Names in `belay_signals`. Those kept while their job exists are deleted with it. The others are kept for at least\n"
        "`SIGNAL_TTL` after their last write. Erasing a job deletes the signals in its scope, and a fork copies none.",
    ),
    Place.SCOPE: ("Signal scopes", "Scopes in `belay_signals` that hold other data."),
    Place.META: ("Meta keys", "Keys in a job's `meta`. Erasing a job keeps only those in `KEPT_META`."),
    Place.KEY: ("Unique keys", "Values of a job's `unique_key`."),
    Place.RATE: ("Rate limits", "Buckets in `belay_rate`, and flags in `belay_x_queues`."),
    Place.VALUE: ("Marked values", "Keys that give a stored JSON object a special meaning."),
    Place.QUEUE: ("Notifications", "Queue names that appear only in notifications."),
}
NOTES = {
    Trait.HIDDEN: "Hidden.",
    Trait.FORK_POINT: "A fork can start here.",
    Trait.NOT_FORKED: "Not forked.",
    Trait.ERASE_ROW: "Deleted when its job is erased, unless another job can still receive it.",
    Trait.ERASE_PAYLOAD: "Emptied when its job is erased.",
}


def render() -> str:
    lines = [HEAD]
    for place in Place:
        title, introduction = PLACES[place]
        records = [record for record in RECORDS if record.place is place]
        lifetimes = [lifetime for lifetime in Lifetime if any(one.lifetime is lifetime for one in records)]
        lines += [f"## {title}\n", f"{introduction}\n"]
        for lifetime in lifetimes:
            if lifetimes != [Lifetime.JOB]:
                lines.append(f"**Kept while:** {lifetime.value}.\n")
            for record in records:
                if record.lifetime is lifetime:
                    notes = (NOTES[one] for one in record.traits if one in NOTES)
                    lines.append(" ".join([f"* `{record.pattern}`:", record.purpose, *notes]))
            lines.append("")
    return "\n".join(lines)
