"""The parts of the previous release's tests, and whether a run of each one passes."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.compat.previous_tests.tree import Tree

#: The options of pytest whose value is a path that doesn't select tests.
EXCLUDING_OPTIONS = ("--deselect", "--ignore", "--ignore-glob")


@dataclass(frozen=True)
class Part:
    name: str
    path: str
    options: str = ""

    def contains(self, test: str) -> bool:
        return test == self.path or test.startswith((f"{self.path}/", f"{self.path}::"))

    def select_exceptions(self, exceptions: Mapping[str, str]) -> dict[str, str]:
        tests = {key.removeprefix(f"{self.name} "): reason for key, reason in exceptions.items()}
        return {test: reason for test, reason in tests.items() if self.contains(test)}


#: The recipes and the Celery tests choose their own storages. The options are those in ``tests/suites.py``.
PARTS = (
    Part("api-postgres", "tests/integration/api", "-n 3 --dist worksteal"),
    Part("api-journal", "tests/integration/api", "-n 3 --dist worksteal --belay-storage=journal"),
    Part("recipes", "tests/projects/test_patterns.py", "-n 3 --dist worksteal"),
    Part("celery", "tests/celery", "-n 3 --dist loadgroup"),
)


def list_runs(parts: Sequence[Part], arguments: Sequence[str]) -> dict[Part, list[str]]:
    """Return pytest's arguments for each part. Paths among the arguments go to the parts that contain them."""
    paths, options = [], []
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        is_path = argument.startswith("tests/") and previous not in EXCLUDING_OPTIONS
        (paths if is_path else options).append(argument)
    for path in paths:
        if not any(part.contains(path) for part in parts):
            raise ValueError(f"{path} is not in any of the selected parts.")
    selected = {part: list(filter(part.contains, paths or [part.path])) for part in parts}
    return {part: [*tests, *part.options.split(), *options] for part, tests in selected.items() if tests}


def check_exceptions(tree: Tree, parts: Sequence[Part], exceptions: Mapping[str, str]) -> list[str]:
    """Return an error for each exception that lacks a reason or names no test, whichever tests are selected."""
    errors = []
    for key, reason in exceptions.items():
        if not reason.strip():
            errors.append(f"EXCEPTIONS gives no reason for {key}.")
        if not any(part.select_exceptions({key: reason}) for part in parts):
            errors.append(f"EXCEPTIONS lists {key}, which is not in any part.")
    for part in parts:
        listed = part.select_exceptions(exceptions)
        modules = sorted({test.partition("::")[0] for test in listed})
        modules = [module for module in modules if (tree.path / module).is_file()]
        found: set[str] = set()
        if modules:
            arguments = [*modules, *part.options.split(), "--collect-only", "-qq"]
            result = tree.run_pytest(arguments, listed, capture=True)
            found = result.found
            if listed.keys() - found:
                print(result.output, flush=True)
        errors += [
            f"EXCEPTIONS lists {test}, but {part.name} collects no such test."
            for test in listed
            if test not in found
        ]
    return errors


def run_part(
    tree: Tree, part: Part, arguments: Sequence[str], exceptions: Mapping[str, str]
) -> tuple[bool, str]:
    """Return whether a part passed, and its line of the summary."""
    start = time.monotonic()
    result = tree.run_pytest(arguments, part.select_exceptions(exceptions))
    if not result.outcomes.keys() - {"skipped"}:
        verdict = "FAILED, because no test ran"
    else:
        verdict = "FAILED" if result.code else "passed"
    figures = [f"{count} {outcome}" for outcome, count in sorted(result.outcomes.items())]
    figures.append(f"{time.monotonic() - start:.0f} s")
    return verdict == "passed", f"{part.name}: {verdict} ({', '.join(figures)})"
