"""Record the program that set Django up, so that subprocesses can run it again."""

import inspect
import json
import os
import sys
import traceback
from dataclasses import dataclass, field
from typing import Any

PROGRAM_VARIABLE = "BELAY_PARENT_PROGRAM"


@dataclass
class Program:
    """The module that set Django up, such as ``manage.py`` or ``wsgi.py``. Subprocesses can run it again.

    Attributes:
        file: The module's path, which is empty with ``python -c``.
        module: The name to import it by, unless it is a script.
        settings: The fingerprint of each of a supervisor's settings, which its processes compare with their own.
        project: The supervisor's apps and databases, as ``startup.describe_project()`` returns them.
        is_repeated: Whether subprocesses run the module.
        reloads: Whether the worker runs under ``--reload`` or ``belay_runserver``.
        terminal: The command's terminal, as ``terminals.find()`` returns it.
    """

    name: str = ""
    file: str = ""
    module: str = ""
    arguments: list[str] = field(default_factory=list)
    settings: dict[str, str] = field(default_factory=dict)
    project: dict[str, Any] = field(default_factory=dict)
    is_repeated: bool = False
    reloads: bool = False
    terminal: tuple[str, int] | None = None

    def record(self) -> None:
        """Describe the innermost module that is being executed, unless the parent's program is known."""
        stack = traceback.walk_stack(inspect.currentframe())
        module = next((frame.f_globals for frame, _ in stack if frame.f_code.co_name == "<module>"), {})
        if not self.name:
            self.name, self.arguments = module.get("__name__", ""), _get_original_arguments()
            file = module.get("__file__") or ""
            self.file = file if os.path.isfile(file) else ""
            self.module = getattr(module.get("__spec__"), "name", "")

    def inherit(self) -> None:
        vars(self).update(json.loads(os.environ.pop(PROGRAM_VARIABLE, "{}")))


def _get_original_arguments() -> list[str]:
    """Return ``sys.argv`` as it was before the program removed any options of its own."""
    words = sys.orig_argv
    if sys.argv and sys.argv[0] in words:
        return words[words.index(sys.argv[0]) :]
    return [*sys.argv[:1], *words[words.index("-m") + 2 :]] if "-m" in words else sys.argv.copy()


program = Program()
