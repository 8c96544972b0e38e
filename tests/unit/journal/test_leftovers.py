"""A compaction deletes the directories that a killed compaction left behind."""

from __future__ import annotations

import shutil
from pathlib import Path

from django_belay.storage.journal.files import layout
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import INFINITY

from .helpers import catch_error
from .history import History

OPTIONS = JournalOptions(durability="write", writer="inline")


def test_compaction_deletes_abandoned_candidates_but_opening_does_not(root: str) -> None:
    [current] = Path(root, "epochs").iterdir()
    abandoned = current.with_name(layout.candidate_name())
    unrelated = current.with_name(layout.epoch_name(b"a" * 16))
    for path in (abandoned, unrelated):
        shutil.copytree(current, path)
    (abandoned / "MANIFEST").unlink()
    with open_journal(root, OPTIONS) as journal:
        assert abandoned.exists()
        # The space is freed first, so even a compaction that fails deletes it.
        journal.append([History(seed=1).draw(journal.state)])
        catch_error(compact, journal, now_ms=1, retention=INFINITY, candidate_limit=0)
    assert set(current.parent.iterdir()) == {current, unrelated}
    assert inspect(root).records == 1


def test_disk_space_errors_advise_freeing_space(root: str) -> None:
    with open_journal(root, OPTIONS) as journal:
        journal.append([History(seed=1).draw(journal.state)])
        limited = catch_error(compact, journal, now_ms=1, retention=INFINITY, candidate_limit=0)
    with open_journal(
        root, JournalOptions(durability="write", writer="inline", reserve_bytes=1 << 60)
    ) as journal:
        full = catch_error(compact, journal, now_ms=1, retention=INFINITY)
    assert (limited.refusal, full.refusal) == ("candidate_limit", "insufficient_headroom")
    assert all("Free some space" in str(error) for error in (limited, full))
