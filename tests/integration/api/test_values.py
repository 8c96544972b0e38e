"""The table of values under ``drain()``. ``tests/projects/test_values.py`` runs it in workers."""

import pytest

from django_belay import client, conf
from django_belay.testing import drain, override_belay
from tests.prerequisites import ROOT
from tests.values import jobs, table


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", table.list_seeds())
@pytest.mark.parametrize("interrupt", [False, True], ids=["whole", "interrupted"])
def test_values_under_drain(seed, interrupt, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cells, storage = table.list_cells(seed), "journal" if conf.get().journal else "postgres"
    observer = table.Observer(tmp_path, cells, ["in the first run", "after a wait"], storage)
    with override_belay(QUEUES=table.QUEUES, ENCRYPTION_KEYS=[table.KEY]):
        jobs.start(cells)
        drain(interrupt=interrupt)
        missing = observer.list_missing()
        client.signal(jobs.SCOPE, observer.advance())
        drain(interrupt=interrupt)
    observer.check()
    assert missing == []


@pytest.mark.parametrize("name", table.EXCEPTIONS)
def test_exception_is_in_the_reference(name):
    assert table.EXCEPTIONS[name] in " ".join((ROOT / "docs/reference/job-rules.md").read_text().split())
