"""Recognize job records from newer writers, so that they are not treated as corrupt and salvaged away."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from .errors import journal_error
from .value import Value

MAX_OUTCOME: Final = 3
MAX_DIAGNOSTIC: Final = 7
# The highest value of each version number and enumeration in Tay 1.8, by its path in a record.
_HIGHEST: Final = {
    ("definition", "definition_version"): 1,
    ("definition", "retry_policy", "version"): 1,
    ("outcome",): MAX_OUTCOME,
    ("diagnostic", "version"): 1,
    ("diagnostic", "code"): MAX_DIAGNOSTIC,
}


def check_supported(fields: Mapping[str, Value], code: str | None = None) -> None:
    """Raise UnsupportedFormat if a job event or snapshot has a value that a later format defines.

    Tay 2.1 adds such values without changing the record's type or schema.

    Args:
        code: The error code. It defaults to the name of the field.
    """
    for path, highest in _HIGHEST.items():
        value = fields.get(path[0])
        for key in path[1:]:
            value = value.get(key) if type(value) is dict else None
        if type(value) is int and value > highest:
            raise journal_error("unsupported_semantics", code or path[0], f"{'.'.join(path)} is {value}")
