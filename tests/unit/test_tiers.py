"""The rule that gives a test its tier, and the suites that run the tiers."""

import re
import shlex
import tomllib
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests import suites
from tests.prerequisites import ROOT
from tests.tiers import DIRECTORIES, get_tier, iter_tiers

MODULES = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]


@pytest.mark.parametrize(
    ("directory", "markers", "storage", "tier"),
    [
        ("unit", [], "postgres", "quick"),
        ("integration/api", ["django_db"], "postgres", "merge"),
        ("integration/worker", [], "postgres", "release"),
        ("integration/worker", ["merge"], "postgres", "merge"),
        ("unit", ["release"], "postgres", "release"),
        ("admin", ["quick", "merge"], "postgres", "merge"),
        ("admin", ["release", "quick"], "postgres", "release"),
        ("admin", ["quick"], "journal", "merge"),
        ("admin", [], "journal", "release"),
        ("admin", ["release"], "journal", "release"),
        ("admin", ["journal"], "journal", "merge"),
    ],
)
def test_tier_comes_from_the_latest_marker_or_the_directory(directory, markers, storage, tier):
    assert get_tier(f"tests/{directory}/test_example.py", markers, storage) == tier


def test_only_the_first_case_that_can_run_stays_in_the_merge_tier():
    def case(function, *names):
        markers = [SimpleNamespace(name=name) for name in names]
        return Mock(nodeid="tests/admin/test_example.py", function=function, iter_markers=lambda: markers)

    cases = [case(min, "first_case", *names) for names in (["journal"], ["quick"], ["release"], [], [])]
    cases += [case(max, "first_case"), case(len), case(len)]
    tiers = [tier for _, tier in iter_tiers(cases, "postgres")]
    assert tiers == [None, "quick", "release", "merge", "release", "merge", "merge", "merge"]


def test_guide_lists_the_directories():
    guide = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (quick|merge|release) \| (`[`\w/, ]+`)", guide, re.MULTILINE)
    listed = {f"tests/{name.strip('`')}/": tier for tier, names in rows for name in names.split(", ")}
    assert listed == DIRECTORIES
    assert [path for path in DIRECTORIES if not (ROOT / path).is_dir()] == []


def test_every_module_is_in_a_suite():
    arguments = [argument for suite in suites.SUITES.values() for argument in shlex.split(suite)]
    directories = (*(f"{argument}/" for argument in arguments), "tests/windows/")  # That has its own command.
    assert [path for path in MODULES if not path.startswith(directories)] == []


def test_quick_markers_are_where_the_quick_tier_looks():
    options = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    others = [path for path in MODULES if not path.startswith(tuple(options["testpaths"]))]
    assert [path for path in others if b"mark.quick" in (ROOT / path).read_bytes()] == []


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], []),
        (["--tier=quick"], []),
        (["--tier=merge", "-k", "enqueue"], list(suites.SUITES)),
        (["--tier=merge", "--suite=journal"], ["journal"]),
        (["--tier=merge", __file__], []),
    ],
)
def test_later_tier_runs_every_suite_unless_given_suites_or_paths(arguments, expected):
    selected, for_pytest = suites.parse(arguments)
    assert selected == expected
    assert for_pytest == [argument for argument in arguments if not argument.startswith("--suite")]
