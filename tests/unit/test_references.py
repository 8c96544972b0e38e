"""The tests and source files that the documentation refers to exist."""

import ast
import re
import tomllib
from functools import cache

from tests.conformance import read_conformance
from tests.mutations.protections import PROTECTIONS
from tests.prerequisites import ROOT


def exists(test_id):
    path, *_, name = test_id.split("::")
    return (ROOT / path).is_file() and f"def {name}(" in (ROOT / path).read_text(encoding="utf-8")


def test_every_failure_mode_names_existing_tests():
    topics = tomllib.loads((ROOT / "tests/failure_modes.toml").read_text(encoding="utf-8"))
    tests = [mode["tests"] for modes in topics.values() for mode in modes]
    assert all(tests)
    assert [test_id for group in tests for test_id in group if not exists(test_id)] == []


def test_every_mutation_applies_and_names_an_existing_test():
    for protection in PROTECTIONS:
        source = (ROOT / "django_belay" / protection.file).read_text(encoding="utf-8")
        assert source.count(protection.text) == 1, protection.name
        assert exists(protection.test.partition("[")[0]), protection.name


@cache
def enabled_tests(path):
    """Return the names of a file's test functions, except those with a marker that keeps CI from checking them."""
    if not (ROOT / path).is_file():
        return set()
    return {
        node.name
        for node in ast.parse((ROOT / path).read_text(encoding="utf-8")).body
        if isinstance(node, ast.FunctionDef)
        and not any(
            re.match(r"pytest\.mark\.(release|first_case|skip|xfail)", ast.unparse(mark))
            for mark in node.decorator_list
        )
    }


def test_every_contract_requirement_names_enabled_tests():
    for entry in read_conformance():
        assert entry["tests"], f"This entry names no test: {entry}"
        for test_id in entry["tests"]:
            path, _, name = test_id.partition("::")
            assert name.startswith("test_"), f"{test_id} is not a test."
            assert name in enabled_tests(path), f"{test_id} is missing or disabled."


def test_every_difference_from_a_contract_is_described_and_tested():
    page = (ROOT / "docs/internals/conformance.md").read_text(encoding="utf-8")
    described = re.findall(r"^- \*\*(.+?)\*\*", page, re.MULTILINE)
    tested = [entry["difference"] for entry in read_conformance() if "difference" in entry]
    assert sorted(described) == sorted(tested)


def test_every_threat_names_existing_tests():
    _, _, section = (ROOT / "SECURITY.md").read_text(encoding="utf-8").partition("## Threats and defenses")
    threats = [line for line in section.splitlines() if line.startswith("| ")][1:]
    assert threats
    for threat in threats:
        paths = re.findall(r"`((?:tests|\.ci)/[\w/.]+)`", threat)
        assert paths, threat
        assert [path for path in paths if not (ROOT / path).is_file()] == []


def test_architecture_page_names_existing_files():
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    paths = set(re.findall(r"`([\w/]+(?:\.py|\.sql|/))`", page)) - {"django_belay/"}
    assert paths
    assert [path for path in paths if not (ROOT / "django_belay" / path).exists()] == []


def test_architecture_page_lists_the_layers_of_the_import_contract():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract["name"] == "Package layers"]
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    table = page.partition("| Layer |")[2].partition("\n\n")[0]
    assert re.findall(r"`(\w+)(?:\.py|/)`", table) == re.findall(r"\w+", " ".join(layers))


def test_map_of_the_durable_engine_names_existing_files_and_the_layers_of_the_import_contract():
    page = (ROOT / "docs/internals/durable.md").read_text(encoding="utf-8")
    roots = (ROOT / "django_belay/engine/durable", ROOT / "django_belay", ROOT)
    paths = set(re.findall(r"`([\w/]+(?:\.py|/))`", page))
    assert [path for path in paths if not any((root / path).exists() for root in roots)] == []

    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [layers] = [one["layers"] for one in contracts if one["name"] == "Durable execution layers"]
    rows = page.partition("| Part |")[2].partition("\n\n")[0].splitlines()[2:]
    assert [" | ".join(re.findall(r"`(\w+)", row.split("|")[1])) for row in rows] == layers


def test_index_and_navigation_list_every_page():
    docs = ROOT / "docs"
    internals = {page.name for page in (docs / "internals").glob("*.md")}
    manual = {page.relative_to(docs).as_posix() for page in docs.rglob("*.md")}
    manual -= {f"internals/{name}" for name in internals}
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nplugins:")[0]
    for pages, listing in [
        (manual, navigation),
        (manual, (docs / "index.md").read_text(encoding="utf-8")),
        (internals, (docs / "internals/index.md").read_text(encoding="utf-8")),
    ]:
        assert sorted(pages - {"index.md", *re.findall(r"[\w/-]+\.md", listing)}) == []


def test_source_names_existing_pages():
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "django_belay").rglob("*.py"))
    pages = set(re.findall(r"docs/[\w/-]+\.md", source))
    assert pages
    assert [page for page in pages if not (ROOT / page).exists()] == []
