"""Reads the files to index, which by default are Django's own source files."""

from __future__ import annotations

import hashlib
import os
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import django

ROOT_VARIABLE = "CODESEARCH_ROOT"  # Set this environment variable to index another directory.

_TERM = re.compile(r"[A-Za-z][a-z]{2,}|[A-Z]{3,}")


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A file's hash and term counts."""

    digest: str
    terms: Counter[str]


def root() -> Path:
    """Return the directory to index."""
    return Path(os.environ.get(ROOT_VARIABLE) or Path(django.__file__).parent).resolve()


def paths() -> list[str]:
    """Return the sorted paths of all Python files, relative to ``root()``."""
    folder = root()
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*.py"))


def digests() -> Iterator[tuple[str, str]]:
    """Yield each file's path and the hash of its current content."""
    for path in paths():
        yield path, hash_content((root() / path).read_bytes())


def get_package(path: str) -> str:
    """Return a file's package, at most two levels below ``django``, such as ``django.db.models``."""
    return ".".join(("django", *Path(path).parent.parts[:2]))


def read(path: str) -> SourceFile:
    """Read a file and count its terms. For example, ``TestCase`` counts as ``test`` and ``case``."""
    data = (root() / path).read_bytes()
    words = _TERM.findall(data.decode("utf-8"))
    return SourceFile(digest=hash_content(data), terms=Counter(word.lower() for word in words))


def hash_content(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
