"""The parts of ``belay_jobs`` that deal with tags: ``--tag``, ``tag`` and ``erase --tag``."""

from collections.abc import Mapping, Sequence
from io import StringIO
from typing import Any, Final

from django.core.management import call_command
from django.core.management.base import CommandError, OutputWrapper
from django.db import connections
from django.template.defaultfilters import pluralize

from django_belay import conf, schedules
from django_belay._actions import MAX_UNTAGGED, Remainder, TagErasure, tag_stored_jobs
from django_belay._api.tags import lacks_tenant, list_tenant_names, list_unnamed
from django_belay.management import arguments, output
from django_belay.management.job_results import JobResult
from django_belay.management.output import PrintingCommand
from django_belay.management.progress import ProgressBar
from django_belay.parsing import clean

#: The lists in the report of an erasure.
_PARTS: Final = ("schedules", "cancelled", "jobs", "left", "remaining")


def parse_tags(err: OutputWrapper, pairs: Sequence[str] | str | None) -> dict[str, str | None] | None:
    if not pairs:
        return None
    tags: dict[str, str | None] = {}
    for pair in [pairs] if isinstance(pairs, str) else pairs:
        name, _, value = map(clean, pair.partition("="))
        if not (name and value):
            raise CommandError(f"--tag must be NAME=VALUE, such as tenant_id=7, got {pair!r:.60}.")
        if tags.setdefault(name, value) != value:
            raise CommandError(f"--tag has two values for {name}, but a job has only one.")
    tags |= {name: None for name in list_tenant_names() if tags.get(name) == "null"}
    if lacks_tenant(tags) and list_unnamed(tags):
        choices = " or ".join(f"--tag '{name}=VALUE'" for name in list_tenant_names())
        arguments.warn(
            err, f"This covers only the jobs that belong to no tenant. For a tenant's, add {choices}."
        )
    return tags


def tag_jobs(command: PrintingCommand, options: dict[str, Any]) -> None:
    if not conf.get().tags:
        raise CommandError('There is nothing to tag, because BELAY["TAGS"] is empty.')
    bar = ProgressBar(command.stderr)

    def show(count: int, total: int) -> None:
        if command.format == "text" and command.stderr.isatty():
            bar.show(count, total, f"{count:,} of {total:,} jobs")

    try:
        done, failed = tag_stored_jobs(is_plan=options["dry_run"], progress=show)
    finally:
        bar.finish()
    text = f"{'Would tag' if options['dry_run'] else 'Tagged'} {done:,} job{pluralize(done)}."
    command.write(text, {"done": done, "skipped": len(failed)})
    if not (conf.get().journal or options["dry_run"]):
        _build_indexes(command)
    if failed:
        raise CommandError(
            f"{len(failed):,} job{pluralize(len(failed))} could not be tagged: {', '.join(map(str, failed[:100]))}"
            f"{' and more' if failed[100:] else ''}. Check that ENCRYPTION_KEYS has the key of every encrypted job, "
            "or erase those jobs by ID."
        )


def _build_indexes(command: PrintingCommand) -> None:
    if connections[conf.get().postgres.database].in_atomic_block:
        arguments.warn(command.stderr, "A transaction can't build the indexes of tags. Run belay_migrate.")
    else:
        call_command("belay_migrate", stdout=command.stdout if command.format == "text" else StringIO())


def erase_tagged(
    command: PrintingCommand, tags: Mapping[str, str | None], options: Mapping[str, Any]
) -> None:
    if unnamed := list_unnamed(tags):
        missing = " and ".join(f"--tag '{name}=VALUE'" for name in unnamed)
        raise CommandError(
            f"Nothing was erased, because each tenant has its own tags. Add {missing}. "
            "For the jobs that have no such value, use null."
        )
    is_plan = options["dry_run"]
    erasure = TagErasure(tags, cancel_all=options["cancel_all"], is_plan=is_plan)
    report: dict[str, list[dict[str, Any]]] = {part: [] for part in _PARTS}

    def add(part: str, text: str, data: dict[str, Any]) -> None:
        report[part].append(data)
        if command.format != "json":
            command.write(output.printable(text), {"part": part, **data})

    status = "would be done" if is_plan else "done"
    for name in erasure.delete_schedules(schedules.delete):
        add("schedules", f"Schedule {name!r}: delete {status}", {"name": name, "what": status})
    for part, verb, items in (
        ("cancelled", "cancel", erasure.cancel_jobs()),
        ("jobs", "erase", erasure.erase_jobs()),
    ):
        for result in (JobResult(item, is_plan) for item in items):
            add(part, result.as_text(verb), result.as_json())
    remaining, untagged = erasure.list_remainders(), erasure.count_untagged()
    for leftover in erasure.leftovers:
        field = "id" if isinstance(leftover.key, int) else "scope"
        add("left", str(leftover), {field: leftover.key, "job": leftover.job_id})
    for key, reason, is_spared in remaining:
        subject, field = (f"Job {key}", "id") if isinstance(key, int) else (f"Schedule {key!r}", "name")
        data = {field: key, "reason": reason, "needs_cancel_all": is_spared}
        add("remaining", f"{subject} {'would remain' if is_plan else 'remains'}: {reason}", data)
    totals = {"done": len(report["jobs"]), "skipped": len(remaining), "untagged": untagged}
    if command.format != "jsonl":
        text = f"{totals['done']} {status}, {len(remaining)} remaining"
        command.write(text, report | totals | {"has_matches": erasure.has_matches})
    if not erasure.has_matches:
        arguments.warn(command.stderr, "No job or schedule has these tags.")

    advice = _advise(remaining, untagged)
    if advice and not is_plan:
        raise CommandError("\n".join(["The erasure is incomplete.", *advice]))
    for line in advice:
        arguments.warn(command.stderr, line)


def _advise(remaining: Sequence[Remainder], untagged: int) -> list[str]:
    """Say what would complete an erasure."""
    advice = []
    if untagged:
        count = f"{'At least ' if untagged == MAX_UNTAGGED else ''}{untagged:,} stored job"
        advice.append(f"{count}{pluralize(untagged, ' is,s are')} untagged. Run: belay_jobs tag")
    if any(one.is_spared for one in remaining):
        advice.append("To cancel the jobs that were spared, and run their undos, add --cancel-all.")
    if remaining:
        advice.append(
            "Wait for the remaining jobs, or do as their lines say, and then run the command again."
        )
    return advice
