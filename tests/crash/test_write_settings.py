"""Clients whose durability or profile differs from the journal owner's."""

from __future__ import annotations

import logging
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from django_belay.exceptions import Unavailable
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.handshake import WriteSettings
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions

from .owners import managed_owners
from .owners_helpers import add
from .waiting import wait_until

pytestmark = pytest.mark.merge

SYNC, WRITE = WriteSettings(durability="sync"), WriteSettings(durability="write")
STRICT = WriteSettings(durability="write", profile="strict")


def open_owner(journal_dir: JournalDirectory, write_settings: WriteSettings) -> Owner:
    options = OwnerOptions(
        durability=write_settings.durability,
        profile=write_settings.profile,
        validated_filesystem=True,
        idle_exit_s=60.0,
    )
    return Owner.open(journal_dir, options, now=datetime.now(UTC))


@pytest.mark.parametrize(
    ("provided", "required", "message"),
    [
        (SYNC, SYNC, None),
        (SYNC, WRITE, None),  # Stronger durability is acceptable.
        (WRITE, SYNC, "durability 'sync', but the owner uses 'write'"),
        (STRICT, STRICT, None),
        (STRICT, WRITE, "profile 'belay', but the owner uses 'strict'"),
        (WRITE, STRICT, "profile 'strict', but the owner uses 'belay'"),
    ],
)
def test_client_with_incompatible_settings_is_rejected(
    tmp_path: Path,
    provided: WriteSettings,
    required: WriteSettings,
    message: str | None,
    caplog: pytest.LogCaptureFixture,
) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    with (
        open_owner(journal_dir, provided) as owner,
        closing(RemoteStore(Connector(journal_dir, start=None), write_settings=required)) as store,
    ):
        owner.start()
        if message is None:
            assert add(store)
            return
        with caplog.at_level(logging.WARNING, logger="django_belay.journal"):
            for _ in range(3):
                with pytest.raises(Unavailable, match=message):
                    add(store)
        assert len(caplog.records) == 1  # Repeated rejections are logged once.
        assert not owner.storage.queue_stats(now=datetime.now(UTC))


def test_rejected_client_is_served_by_the_next_owner(tmp_path: Path) -> None:
    """Rejected connections don't keep an idle owner alive."""
    with (
        managed_owners(tmp_path / "belay", idle_exit_s=0.5) as write_owners,
        managed_owners(tmp_path / "belay", durability="sync") as sync_owners,
        closing(sync_owners.connect(write_settings=SYNC)) as store,
    ):

        def is_served() -> bool:
            try:
                store.get_job(job_id)
            except Unavailable:
                return False
            return True

        with closing(write_owners.connect()) as write_client:
            [job_id] = add(write_client)
            assert not is_served()
        wait_until(is_served)
        assert store.get_job(job_id).state == "ready"
