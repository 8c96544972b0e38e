"""The inputs of earlier releases, which had no stored order, and which an enqueue did not copy before 1.5."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import Job, NewJob
from django_belay.contract.json_value import JsonError, dumps
from django_belay.inputs import InputCodec
from django_belay.inputs.order import describe_order
from django_belay.records.arguments import has_order


class CopiedInput(dict[str, Any]):
    """The copy of an input that a running job has passed. ``original`` is that job's own value, which it may change."""

    def __init__(self, copy: Any = (), original: dict[str, Any] | None = None) -> None:
        super().__init__(copy)  # dataclasses.asdict() calls the class as it would call dict.
        self.original = dict(self) if original is None else original


def has_older_order(job: Job, codec: InputCodec) -> bool:
    """Return whether a job sees its keys in a backend's order. Its continuations must too, because they may resume its loop."""
    if has_order(job.meta) or is_encrypted(job.input) or not isinstance(job.input, dict):
        return False
    return describe_order(job.input, codec.named_objects) is not None


def find_changed_originals(jobs: Sequence[NewJob]) -> list[NewJob] | None:
    """Return the rows as releases before 1.5 saw them, if the job has changed an argument since it passed it."""
    inputs = [job.input.original if isinstance(job.input, CopiedInput) else job.input for job in jobs]
    with suppress(JsonError):  # Such a release could not have made the call.
        if dumps(inputs) != dumps([job.input for job in jobs]):
            return [replace(job, input=input) for job, input in zip(jobs, inputs, strict=True)]
    return None
