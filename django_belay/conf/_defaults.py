"""The tables of defaults that ``BELAY["DEFAULTS"]`` selects."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from django_belay import parsing
from django_belay._version import __version__
from django_belay.parsing.settings import Section

#: By version. A released table never changes: to recommend another value, add a table.
TABLES: Final[Mapping[str, Mapping[str, Any]]] = {
    "1.4": {
        "STRICT_REPLAY": "freeze",
        "FREEZE_ON_ERROR": True,
        "STRICT_UNDO": False,
        "STEP_DEFAULTS": {"max_attempts": 3, "wait_in_place": 5},
        "JOB_LOGS": True,
        "ALERTS": True,
    },
    "1.5": {
        "STRICT_REPLAY": "freeze",
        "FREEZE_ON_ERROR": True,
        "STRICT_UNDO": True,
        "STEP_DEFAULTS": {"max_attempts": 3, "wait_in_place": 5},
        "JOB_LOGS": True,
        "ALERTS": True,
    },
}

_VERSION = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})(?:\.0)?")


def read_defaults(root: Section) -> Mapping[str, Any]:
    """Return the selected table. It is empty if ``DEFAULTS`` is invalid."""
    value = root.values.get("DEFAULTS")
    text = "" if value is None else parsing.clean(str(value))
    if not text:
        return TABLES["1.5"]
    version, known = _parse_version(text), [_parse_version(name) for name in TABLES]
    if version in known:
        return TABLES[".".join(map(str, version))]
    first, last = min(TABLES, key=_parse_version), max(TABLES, key=_parse_version)
    if version > max(known):
        message = f"is {value!r}, which is later than the defaults of django_belay {__version__}"
        root.reject("DEFAULTS", message, f'Upgrade django_belay, or use "{last}".')
    elif version and version < min(known):
        message = f'is {value!r}, but the first version with a table of defaults is "{first}"'
        root.reject("DEFAULTS", message, f'Use "{last}", or remove the setting to keep the earlier behavior.')
    else:
        root.reject_value("DEFAULTS", value, f'Use a version that has a table of defaults, such as "{last}".')
    return {}


def _parse_version(text: str) -> tuple[int, ...]:
    """Return the major and minor version, or an empty tuple if the text is not a version."""
    match = _VERSION.fullmatch(text)
    return tuple(map(int, match.groups())) if match else ()


def apply_defaults(values: Mapping[str, Any], table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with the table's values for the missing keys. Dictionaries are merged by key."""
    merged = dict(values)
    for key, default in table.items():
        value = merged.setdefault(key, default)
        if isinstance(default, Mapping) and isinstance(value, Mapping):
            merged[key] = {**default, **value}
    return merged
