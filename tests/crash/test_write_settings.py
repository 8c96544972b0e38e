"""Clients whose settings differ from those of the owner they reach."""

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

from .owners import owners_of
from .test_owners import add, until

SYNC, WRITE = WriteSettings(durability="sync"), WriteSettings(durability="write")
STRICT = WriteSettings(durability="write", profile="strict")


def own(place: JournalDirectory, terms: WriteSettings) -> Owner:
    options = OwnerOptions(
        durability=terms.durability, profile=terms.profile, validated_filesystem=True, idle_exit_s=60.0
    )
    return Owner.open(place, options, now=datetime.now(UTC))


@pytest.mark.parametrize(
    ("given", "asked", "said"),
    [
        (SYNC, SYNC, None),
        (SYNC, WRITE, None),  # it gets more than it asks for
        (WRITE, SYNC, "durability 'sync', the owner has 'write'"),
        (STRICT, STRICT, None),
        (STRICT, WRITE, "profile 'belay', the owner has 'strict'"),
        (WRITE, STRICT, "profile 'strict', the owner has 'belay'"),
    ],
)
def test_who_would_get_less_than_it_asks_for_is_refused(
    tmp_path: Path,
    given: WriteSettings,
    asked: WriteSettings,
    said: str | None,
    caplog: pytest.LogCaptureFixture,
) -> None:
    place = JournalDirectory(tmp_path / "belay")
    with (
        own(place, given) as owner,
        closing(RemoteStore(Connector(place, start=None), write_settings=asked)) as store,
    ):
        owner.start()
        if said is None:
            assert add(store)
            return
        with caplog.at_level(logging.WARNING, logger="django_belay.journal"):
            for _ in range(3):
                with pytest.raises(Unavailable, match=said):
                    add(store)
        assert len(caplog.records) == 1  # the owner's log is not filled by who comes again
        assert not owner.storage.queue_stats(now=datetime.now(UTC))


def test_who_is_refused_is_served_by_the_next_owner(tmp_path: Path) -> None:
    """An owner that was started on demand is not kept alive by those that it refuses."""
    with (
        owners_of(tmp_path / "belay", idle_exit_s=0.5) as lax,
        owners_of(tmp_path / "belay", durability="sync") as strict,
    ):
        with closing(lax.dial()) as store:
            [job_id] = add(store)
        with closing(strict.dial(terms=SYNC)) as store:
            found: list[str] = []

            def is_served() -> bool:
                try:
                    found.append(store.get_job(job_id).state)
                except Unavailable:
                    return False
                return True

            assert not is_served()
            until(is_served)
            assert found == ["ready"]
