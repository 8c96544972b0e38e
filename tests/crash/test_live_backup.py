"""Back up a journal while its owner, in another process, writes, rotates and compacts."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc.directory import JournalDirectory
from tests.unit.journal.command_helpers import run

from .owner_kills_helpers import assert_confirmed_writes, open_store, wait_for_progress
from .owners import Client, managed_owners
from .waiting import wait_until

pytestmark = pytest.mark.merge

WRITE = ("--durability", "write")


def test_backup_has_every_write_that_was_confirmed_before_it(tmp_path: Path) -> None:
    backups = []

    def back_up() -> bool:
        inserted = {job_id for client in clients for job_id in client.confirmed.inserted.copy()}
        results = clients[0].confirmed.finished | clients[1].confirmed.finished
        path = str(tmp_path / f"backup-{len(backups)}")
        run("backup", str(owners.journal_dir.store), path, f"{path}.json", *WRITE)
        backups.append((path, inserted, results))
        return len({epoch.name for epoch in tmp_path.glob("backup-*/epochs/*")}) >= 4

    with managed_owners(tmp_path / "belay", compact=1, segment_bytes=16_384) as owners, ExitStack() as stack:
        clients = [Client(owners, number, 7) for number in range(2)]
        for client in clients:
            client.start()
            stack.callback(client.stop)
        wait_for_progress(clients)
        pid = owners.pid()
        wait_until(back_up)
        wait_for_progress(clients)
        assert owners.pid() == pid
    assert_confirmed_writes(owners.journal_dir, clients)

    for path, inserted, results in backups:
        restored = JournalDirectory(Path(f"{path}-restored"))
        restored.prepare()
        run("restore", path, str(restored.store), f"{path}-restored.json", "--verify", f"{path}.json", *WRITE)
        with closing(open_store(restored)) as store:
            jobs = {job.id: job.result for job in store.list_jobs(JobFilter(), limit=10**6)}
        assert inserted <= jobs.keys()
        assert results.items() <= jobs.items()
