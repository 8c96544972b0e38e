"""The arguments that earlier releases passed to key functions. Stored jobs may hold the resulting keys."""

from collections.abc import Mapping
from typing import Any

from django_belay.contract.json_value import JsonError
from django_belay.exceptions import InvalidInput
from django_belay.inputs import InputCodec


def list_withheld(codec: InputCodec, omitted: set[str], own: Mapping[str, Any]) -> list[frozenset[str]]:
    """Return the job's defaults that a key function did not get: none in ``b4b24e46``, and all before it.

    A default other than ``None`` only counts if no call can pass the function's ``own`` default instead.
    Otherwise the result could be the key of a different call, and the job would be dropped as its duplicate.
    """
    defaults, withheld = codec.list_defaults(), set()
    for name in omitted:
        if name in own and own[name] is defaults[name]:
            continue  # It makes no difference.
        if defaults[name] is None or (name in own and not _can_pass(codec, name, own[name])):
            withheld.add(name)
    return [frozenset(), frozenset(withheld)]


def _can_pass(codec: InputCodec, name: str, value: object) -> bool:
    codecs = codec.compile().by_name
    try:
        if name in codecs:  # The arguments of a task are not validated.
            codecs[name].encode(value)
    except JsonError, InvalidInput:
        return False
    return True
