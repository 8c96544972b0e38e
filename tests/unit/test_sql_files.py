"""PostgreSQL statements are found by name, whichever folder they are in."""

from collections import Counter

from django_belay.storage.postgres.statements import statement
from tests.prerequisites import ROOT

FILES = list((ROOT / "django_belay/storage/postgres/sql").rglob("*.sql"))


def test_names_are_unique_across_folders():
    counts = Counter(path.name for path in FILES)
    assert [name for name, count in counts.items() if count > 1] == []


def test_every_file_loads_with_its_fragments():
    assert FILES
    for path in FILES:
        assert statement(path.stem)
