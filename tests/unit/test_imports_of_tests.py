"""No module imports a test module, which would run its imports, skips and job definitions as a side effect."""

import ast
import re

import pytest

from tests.prerequisites import ROOT

#: It checks that each guide has a test, so it imports the tests themselves.
EXEMPT = {"tests/projects/guides/test_every_guide.py"}
#: Parsing every file takes seconds, so only the statements that mention a name like a test module's are parsed.
IMPORT = re.compile(r"^[ \t]*((?:from [\w.]+ )?import (?:\([^)]*\)|[\w., ]+))", re.MULTILINE)


def find_imported_tests(source: str) -> set[str]:
    """Return the names of the test modules that some source code imports."""
    names = set()
    for statement in IMPORT.findall(source):
        if "test_" not in statement:
            continue
        [node] = ast.parse(statement).body
        prefix = "." * node.level + f"{node.module or ''}." if isinstance(node, ast.ImportFrom) else ""
        for path in (prefix + alias.name for alias in node.names):
            if path.startswith(("tests.", ".")):
                names.update(part for part in path.split(".") if part.startswith("test_"))
    return names


def test_no_module_imports_a_test_module() -> None:
    paths = {path.relative_to(ROOT).as_posix(): path for path in ROOT.glob("tests/**/*.py")}
    modules = {path.stem for path in paths.values()}
    found = {
        file: names
        for file, path in paths.items()
        if file not in EXEMPT
        and (names := find_imported_tests(path.read_text(encoding="utf-8")) & modules - {path.stem})
    }
    assert not found, f"Move what these files import to a module named *_helpers.py: {found}"


@pytest.mark.parametrize(
    ("source", "is_caught"),
    [
        ("from tests.unit.test_a import helper", True),
        ("from tests.unit import (\n    other,\n    test_a as a,\n)", True),
        ("def f():\n    from .test_a import helper", True),
        ("import tests.unit.test_a", True),
        ("from tests.unit.a_helpers import helper", False),
        ("from django.test import test_a", False),
    ],
)
def test_import_of_a_test_module_is_detected(source: str, is_caught: bool) -> None:
    assert find_imported_tests(source) == ({"test_a"} if is_caught else set())
