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
#: The formats that a record's name doesn't show.
TAIL = """## Names of calls

A call's name contains its position in each enclosing step or task, as in `checkout#1/charge#2` or `process[2]/download#1`.
A `ctx.step()` keeps the contract's plain value, so its arguments take one more record, `$saved`.

## Run rules

`$sharing:rules:<names>` states [what every run of the job sees](replay.md#what-a-run-sees) (`records/run_rules.py`):

| Name | Meaning |
|---|---|
| `jsonb`, `sorted` | The keys of `meta`, and of an input without a stored order, are in PostgreSQL's order, or sorted. A continuation inherits this in `$key_order`. |
| `urls` | URLs start with `FORCE_SCRIPT_NAME`. |
| `schedule` | `ctx.job` has the `cron_name` and `cron_slot` of the first link. |
| `baggage` | The job gets its stored OpenTelemetry baggage. |

## A handler's stop

When [a handler stops a job](replay.md#errors-that-calls-have-followed), a marker lists the later calls and the records that would stop the job again:

| The job | Marker | A retry by ID |
|---|---|---|
| Fails | `$cleanup:undone` | Renames it to `$forced:<n>` |
| Is frozen | `$cleanup:held:accident:<n>` | Copies it to `$forced:rerun:<n>` |

Later runs ignore the records that a `$forced` marker lists, and store new ones as `$again:<n>:<record>`.
The error entries have `handler_step`, `fallback_step`, `no_rerun` and `decision` for the job's parent and its operator.

## Continuations

Each link adds 1,000,000,000 to the `seq` of its events. Only the first has `cron_name` and `cron_slot`, because the pair is unique (§8.5).
"""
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
    return "\n".join([*lines, TAIL])
