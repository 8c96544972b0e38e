"""The settings that no longer exist. One that asks for today's behavior is ignored, and any other is an error."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from django_belay import parsing
from django_belay.parsing.settings import Problem, Section


class RemovedSetting(NamedTuple):
    """How to tell whether a value asks for today's behavior, and the upgrade step for any other value."""

    is_current: Callable[[Section, str], bool]
    step: str


def _is_version_1_5(root: Section, key: str) -> bool:
    return parsing.clean(str(root.values[key])) in ("1.5", "1.5.0")


def _is_on(root: Section, key: str) -> bool:
    return root.flag(key, False)


def _is_off(root: Section, key: str) -> bool:
    return not root.flag(key, False)


def _is_freeze(root: Section, key: str) -> bool:
    return bool(root.flag_or(key, False, literal="freeze") == "freeze")


def _is_zero(root: Section, key: str) -> bool:
    return not root.seconds(key, 0)


REMOVED: Final[Mapping[str, RemovedSetting]] = {
    "DEFAULTS": RemovedSetting(_is_version_1_5, "Adopt the one behavior"),
    "STRICT_UNDO": RemovedSetting(_is_on, "Adopt the one behavior"),
    "STRICT_REPLAY": RemovedSetting(_is_freeze, "Replace STRICT_REPLAY and STRICT_STEPS"),
    "STRICT_STEPS": RemovedSetting(_is_off, "Replace STRICT_REPLAY and STRICT_STEPS"),
    "FREEZE_ON_ERROR": RemovedSetting(_is_on, "Replace FREEZE_ON_ERROR"),
    "WAIT_IN_PLACE": RemovedSetting(_is_zero, "Replace WAIT_IN_PLACE"),
}


def reject_removed(root: Section) -> None:
    """Record a problem for each removed setting that asks for another behavior."""
    for key in REMOVED:
        if key in root.values and not _is_current(root.values, key):
            message = f"was removed, and the behavior that {root.values[key]!r:.60} selected no longer exists"
            hint = f'Follow the step "{REMOVED[key].step}" in the upgrade guide, and remove the setting.'
            root.reject(key, message, hint, code="E052")


def list_ignored(raw: object) -> Iterator[Problem]:
    """Yield a warning for each removed setting that asks for today's behavior."""
    root = Section.root(raw)
    for key in REMOVED:
        if key in root.values and _is_current(root.values, key):
            message = "was removed and has no effect, because its behavior is now the only one"
            hint = "Remove the setting, and read the upgrade guide."
            yield Problem(code="W052", path=root.key_path(key), message=message, hint=hint)


def _is_current(values: Mapping[str, Any], key: str) -> bool:
    section = Section("BELAY", values)
    return REMOVED[key].is_current(section, key) and not section.problems
