"""Translation catalogs are complete and use valid placeholders."""

from __future__ import annotations

import ast
import gettext
import re
from pathlib import Path

import pytest

import django_belay

LOCALE = Path(django_belay.__path__[0]) / "locale"
LANGUAGES = sorted(path.name for path in LOCALE.iterdir())
PLACEHOLDER = re.compile(r"%(?:\(\w+\))?[sd]|\{\w*\}")


def read_catalog(language: str) -> dict[tuple[str, int], str]:
    """Return the translations by (msgid, plural form), without the header."""
    with (LOCALE / language / "LC_MESSAGES/django.mo").open("rb") as file:
        entries = gettext.GNUTranslations(file)._catalog  # type: ignore[attr-defined]
    return {key if isinstance(key, tuple) else (key, 0): text for key, text in entries.items() if key}


def test_german_french_and_turkish_are_included() -> None:
    assert {"de", "fr", "tr"} <= set(LANGUAGES)


@pytest.mark.parametrize("language", LANGUAGES)
def test_catalog_is_complete_with_valid_placeholders(language: str) -> None:
    texts = read_catalog(language)
    assert texts.keys() == read_catalog("de").keys()
    assert [key for key, text in texts.items() if not text] == []
    wrong = [
        key
        for (key, form), text in texts.items()
        # A singular may spell out its number. Plurals are skipped because only the singular msgid is known.
        if form == 0 and not set(PLACEHOLDER.findall(text)) <= set(PLACEHOLDER.findall(key))
    ]
    assert wrong == []


def test_catalog_covers_all_python_strings() -> None:
    known = {key.rpartition("\4")[2] for key, _form in read_catalog("de")}
    missing = []
    for path in LOCALE.parent.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if "gettext" not in source:
            continue
        nodes = list(ast.walk(ast.parse(source)))
        imports = [node for node in nodes if isinstance(node, ast.ImportFrom)]
        names = {
            alias.asname or alias.name
            for node in imports
            if node.module == "django.utils.translation"
            for alias in node.names
            if "gettext" in alias.name
        }
        for node in nodes:
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names:
                texts = [arg.value for arg in node.args if isinstance(arg, ast.Constant)]
                if texts and known.isdisjoint(texts):
                    missing.append((path.name, texts))
    assert missing == []
