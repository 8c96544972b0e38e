"""The arguments that ``belay_enqueue`` and ``belay_cron put`` share."""

from collections.abc import Mapping
from typing import Any

from django.core.management.base import CommandParser, OutputWrapper

from django_belay import conf
from django_belay.management import arguments


def add_job_options(parser: CommandParser) -> None:
    """Add the flags for a job's input and for the options that override its defaults."""
    parser.add_argument(
        "--input",
        default="{}",
        metavar="JSON",
        help="The job's arguments as a JSON object. Use - to read standard input.",
    )
    parser.add_argument("--queue", help="The queue to use instead of the job's default queue.")
    parser.add_argument(
        "--priority", type=arguments.integer, help="The job's priority. Lower values run first."
    )
    parser.add_argument(
        "--max-attempts", type=arguments.integer, help="The number of attempts before the job fails."
    )
    parser.add_argument("--meta", metavar="JSON", help="Metadata to store with the job, as a JSON object.")
    parser.add_argument(
        "--unique",
        type=arguments.name,
        metavar="KEY",
        help="Do not enqueue the job if an unfinished job has this unique key.",
    )


def get_input(options: Mapping[str, Any]) -> dict[str, Any]:
    return arguments.get_object("--input", options["input"], max_bytes=conf.get().max_input_bytes)


def get_job_options(err: OutputWrapper, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the job options that were specified."""
    names = ("priority", "max_attempts", "unique", "debounce", "partition_key")
    values = {name: options.get(name) for name in names}
    values["queue"] = arguments.get_target_queue(err, "--queue", options["queue"])
    if options["meta"] is not None:
        values["meta"] = arguments.get_object("--meta", options["meta"])
    return {name: value for name, value in values.items() if value is not None}
