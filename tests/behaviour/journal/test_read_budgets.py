"""A store with values above the default decoding limits works once the limits are raised."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from django_belay import conf
from django_belay.contract import envelope
from django_belay.exceptions import JournalError
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.handshake import WriteSettings
from django_belay.storage.journal.rpc.owner import Owner
from django_belay.testing.clock import SimClock
from tests.behaviour.journal.read_budgets_helpers import AT, NOW, OPTIONS, WIDE, write_foreign_store
from tests.behaviour.operations import ack_job, add, claim, make_awaiting

LIMIT = 110_045  # Enough for the records that hold WIDE, but not for a snapshot.


def nest(depth: int) -> Any:
    value: Any = None
    for _ in range(depth):
        value = [value]
    return value


def open_with(directory: JournalDirectory, **options: int) -> Owner:
    budgets = conf.JournalOptions(**options).read_budgets
    return Owner.open(directory, replace(OPTIONS, read_budgets=budgets), now=NOW)


def connect(owner: Owner) -> closing[RemoteStore]:
    owner.start()
    settings = WriteSettings(durability="write", profile="belay")
    return closing(RemoteStore(Connector(owner.journal_dir, start=None), write_settings=settings))


@pytest.mark.release
@pytest.mark.parametrize(
    ("value", "option"),
    [(WIDE, {"max_value_nodes": 120_000}), (nest(236), {"max_value_depth": 240})],
    ids=["nodes", "depth"],
)
def test_raised_limit_applies_to_every_read(tmp_path: Path, value: Any, option: dict[str, int]) -> None:
    directory, clock = JournalDirectory(tmp_path / "belay"), SimClock(NOW)
    write_foreign_store(directory, value)
    with pytest.raises(JournalError, match="resource_limit"):
        open_with(directory)
    for state in ("ready", "awaiting"):
        with open_with(directory, **option) as owner, connect(owner) as store:
            compact(owner.storage.journal, now_ms=AT, retention=INFINITY)
            [finished] = store.list_jobs(JobFilter(states=["succeeded"]), limit=9)
            [waiting] = store.list_jobs(JobFilter(states=[state]), limit=9)
            assert finished.input == waiting.input == {"value": value}
            assert envelope.decode(finished.result) == value
            for job in claim(store, clock):
                ack_job(store, clock, job, make_awaiting(job))


def test_compaction_does_not_write_a_store_that_would_not_open(tmp_path: Path) -> None:
    directory = JournalDirectory(tmp_path / "belay")
    write_foreign_store(directory, WIDE)
    budgets = conf.JournalOptions(max_value_nodes=LIMIT).read_budgets
    with (
        open_with(directory, max_value_nodes=LIMIT) as owner,
        pytest.raises(JournalError, match="output_nodes"),
    ):
        compact(owner.storage.journal, now_ms=AT, retention=INFINITY)
    inspect(str(directory.store), budgets)


def test_claim_takes_only_the_jobs_that_fit_in_a_response(remote_store: RemoteStore, clock: SimClock) -> None:
    ids = [job_id for _ in range(5) for job_id in add(remote_store, clock, input={"text": "," * 1_500_000})]
    claimed: list[int] = []
    while jobs := claim(remote_store, clock):
        claimed += [job.id for job in jobs]
    assert claimed == ids
