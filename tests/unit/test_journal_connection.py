"""A client that starts no process: it goes through the owner that is there, or owns for a moment."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from django_belay import conf
from django_belay.contract.job import NewJob
from django_belay.db.journal_connection import OnDemandStore, SupervisedStore, journal_directory
from django_belay.exceptions import Unavailable
from django_belay.storage.base import JobFilter

NOW = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.fixture
def options(tmp_path: Path) -> conf.JournalOptions:
    return conf.JournalOptions(directory=str(tmp_path / "belay"), durability="write", auto_serve=False)


@pytest.fixture
def client(options: conf.JournalOptions) -> Iterator[OnDemandStore]:
    with closing(OnDemandStore(options)) as client:
        yield client


def test_a_client_owns_the_store_for_its_own_operation(
    client: OnDemandStore, options: conf.JournalOptions
) -> None:
    [inserted] = client.insert_jobs([NewJob(kind="k")], now=NOW)
    assert not journal_directory(options).is_locked()
    assert [job.id for job in client.list_jobs(JobFilter(), limit=9)] == [inserted.job_id]


def test_a_call_that_an_owner_does_not_answer_any_more_is_not_refused(
    client: OnDemandStore, options: conf.JournalOptions
) -> None:
    ids = [one.job_id for one in client.insert_jobs([NewJob(kind="k")], now=NOW)]
    place = journal_directory(options)
    listener = place.listen()

    def end() -> None:
        for _ in ("looked for", "asked"):
            listener.accept()[0].close()
        listener.close()
        place.remove_socket()

    ending = threading.Thread(target=end)
    ending.start()
    ids += [one.job_id for one in client.insert_jobs([NewJob(kind="k")], now=NOW)]
    ending.join()
    assert [job.id for job in client.list_jobs(JobFilter(), limit=9)] == ids[::-1]
    assert not place.is_locked()


def test_a_supervisor_hears_of_work_also_from_the_owner_that_follows_its_own(
    options: conf.JournalOptions,
) -> None:
    with closing(SupervisedStore(options)) as store, closing(store.listener()) as listener:
        assert listener.wait(5.0) is None  # it hears: what was before is unknown
        owner = store._owner
        assert owner is not None
        owner._fail(OSError("the disk is gone"))
        assert owner.stopped.wait(10.0)
        store.insert_jobs([NewJob(kind="k")], now=NOW)
        assert None in (listener.wait(1.0) for _ in range(5))


def test_a_client_makes_no_other_store_where_its_own_is_gone(
    client: OnDemandStore, options: conf.JournalOptions
) -> None:
    client.insert_jobs([NewJob(kind="k")], now=NOW)
    directory = journal_directory(options).directory
    directory.rename(directory.with_name("elsewhere"))
    with pytest.raises(Unavailable, match="is gone"):
        client.insert_jobs([NewJob(kind="k")], now=NOW)
    assert not directory.exists()


def test_a_supervisor_makes_no_other_store_where_its_own_is_gone(options: conf.JournalOptions) -> None:
    with closing(SupervisedStore(options)) as store:
        owner = store._owner
        assert owner is not None
        place = journal_directory(options)
        place.directory.rename(place.directory.with_name("elsewhere"))
        assert owner.stopped.wait(10.0)
        with pytest.raises(Unavailable, match="is gone"):
            store.insert_jobs([NewJob(kind="k")], now=NOW)
        assert not place.store.exists()
