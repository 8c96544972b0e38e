"""Load and cache the SQL files of the inspection index."""

from functools import cache
from importlib.resources import files
from typing import Final

#: Increment this when the schema or a column's encoding changes. An index with another format is rebuilt.
FORMAT: Final = 6


@cache
def statement(name: str) -> str:
    """Return the contents of ``sql/<name>.sql``."""
    return _read(f"sql/{name}.sql")


@cache
def script(name: str) -> tuple[str, ...]:
    """Split ``<name>.sql`` into statements at blank lines, removing comments."""
    parts = _read(f"{name}.sql").split("\n\n")
    stripped = ("\n".join(line for line in part.splitlines() if not line.startswith("--")) for part in parts)
    return tuple(text for text in stripped if text.strip())


def _read(path: str) -> str:
    return files(__package__).joinpath(path).read_text(encoding="utf-8")
