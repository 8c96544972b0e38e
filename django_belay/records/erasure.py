"""What replaces the payload and the names of an erased job. Keep this module in sync with ``erase_payload.sql``."""

from typing import Any, Final

from django_belay.contract.json_value import json_text
from django_belay.contract.names import is_reserved, spawn_key
from django_belay.exceptions import PayloadErased
from django_belay.records.reserved import (
    ABORT,
    ALL_SCHEMAS_KEY,
    ATTEMPT_STEP,
    CHILD,
    CLEANUP,
    ERASED_MARKER,
    ERASED_STEP,
    FIRST_KEY,
    PREVIOUS_KEY,
    RETENTION_KEY,
    SCHEMA_KEY,
    SHARING,
    SPAWN,
    TAGS_KEY,
)

ERASED: Final = {ERASED_MARKER: True}
#: The placeholder encoded for step values and job results.
ERASED_TEXT: Final = json_text(ERASED)
#: The start of the new name of a step or a spawn.
ERASED_NAME: Final = "(erased "
#: The keys of ``meta`` that an erased job keeps. None of them has application data.
KEPT_META: Final = (FIRST_KEY, PREVIOUS_KEY, RETENTION_KEY, SCHEMA_KEY, ALL_SCHEMAS_KEY, TAGS_KEY)
#: The prefixes of the records that keep their names, because sweeps, cleanup jobs and forks look for them or
#: because they have been overwritten.
KEPT_STEPS: Final = (
    ABORT + "declared",
    ATTEMPT_STEP,
    CHILD,
    *(CLEANUP + stage for stage in ("needed", "started", "handled:", "compensating", "replaced", "undone")),
    *(SHARING + stage for stage in ("fork:", "job:", "released:", "owner:")),
    *(ERASED_STEP, SPAWN + ERASED_NAME, ERASED_NAME),
)


def erase_step_name(name: str, number: int) -> str:
    """Return the name of an erased job's nth record. A step stays visible, and a spawn still shows that it has children."""
    if name.startswith(KEPT_STEPS):
        return name
    if name.startswith(SPAWN):
        return f"{SPAWN}{ERASED_NAME}{number})"
    return f"{ERASED_STEP}{number}" if is_reserved(name) else f"{ERASED_NAME}{number})"


def erase_spawn_key(parent_id: int, child_id: int) -> str:
    """Return a finished child job's key without the name of its spawn, once its parent is erased or gone."""
    return spawn_key(parent_id, "(erased)", child_id)


def check_input_not_erased(job_id: int, input: Any) -> None:
    """Raise ``PayloadErased`` if the job's input was erased, so that it does not run on the placeholder."""
    if input == ERASED:
        raise PayloadErased(
            f"Job {job_id} cannot run because its input and step values were erased. Enqueue a new job."
        )


def check_result_not_erased(job_id: int, result: Any) -> None:
    """Raise ``PayloadErased`` if a job's result was erased, so that nobody takes the placeholder for it."""
    if result == ERASED:
        raise PayloadErased(f"The result of job {job_id} was erased. Enqueue a new job.")
