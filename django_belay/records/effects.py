"""The record of the enqueues, events, values and messages that a job made between two durable calls."""

from typing import NamedTuple

from django_belay.contract.job import JSON, Step
from django_belay.records.step_history import read_value


class Effects(NamedTuple):
    """The value of an ``EFFECTS`` record.

    Attributes:
        results: The results of each call, under ``<call>:0``, ``<call>:1`` and so on.
        unfinished: The ``ctx.step()`` calls that had no record when the first call was made.
        path: The path of the sequence that made the calls. Version 1 of the rules doesn't store it.
        sends: For each enqueue, signal or message, the fingerprint of the model that was saved before it, if any.
        enqueues: The calls that are enqueues.
        kinds: The kind that each of those enqueued. Releases before 1.4 don't store it.
    """

    results: dict[str, JSON]
    unfinished: list[str]
    path: str
    sends: dict[str, str | None]
    enqueues: list[str]
    kinds: dict[str, str]


def read_effects(step: Step) -> Effects:
    results = read_value(step)
    unfinished, stored, kinds = (
        results.pop("unfinished"),
        results.pop("sends", None),
        results.pop("kinds", {}),
    )
    # Only the result of an enqueue is a list.
    enqueues = [key[:-2] for key, result in results.items() if key.endswith(":0") and type(result) is list]
    path, sends = stored or ("", dict.fromkeys(enqueues))
    return Effects(results, unfinished, path, sends, enqueues, kinds)
