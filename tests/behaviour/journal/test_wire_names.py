"""Which operations the journal's RPC sends and allows. ``tests/compat`` checks their released format."""

from datetime import UTC, datetime

import pytest

from django_belay.contract.admission import Rate
from django_belay.contract.job import Lease
from django_belay.storage.base import NewStep, Storage
from django_belay.storage.base.declarations import get_declaration
from django_belay.storage.journal.rpc import dispatcher
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connection import UnknownOperation
from django_belay.storage.journal.rpc.operations import METHODS, prepare_call


def test_added_parameter_is_sent_only_when_used() -> None:
    now, step = datetime(2026, 1, 1, tzinfo=UTC), NewStep(name="a", value=b"1")
    for ancestor_ids, name in (((), "put_step"), ([7], "put_shared_step")):
        operation, _ = prepare_call(Storage.put_step, 1, step, ancestor_ids=ancestor_ids, now=now)
        assert operation.name == name
    lease = Lease(job_id=1, attempt=1, leased_by="w")
    for sent_at, name in ((None, "clear_signal_in_run"), (now, "clear_read_signal")):
        operation, _ = prepare_call(Storage.clear_signal_in_run, lease, "s", "go", sent_at=sent_at, now=now)
        assert operation.name == name


def test_only_declared_methods_are_allowed() -> None:
    assert not METHODS.keys() & {
        "close",
        "for_server",
        "listener",
        "prune_on_startup",
        "prune_responses",
        "watch",
    }
    assert not [name for name in METHODS if name.startswith("_")]


def test_client_forwards_every_operation_that_is_not_local() -> None:
    for name in dir(Storage):
        method = getattr(Storage, name)
        if (
            callable(method)
            and not name.startswith("_")
            and not getattr(get_declaration(method), "is_local", False)
        ):
            assert getattr(RemoteStore, name).__code__.co_filename.endswith("client.py"), name


def test_declared_fallback_answers_for_an_older_owner(
    remote_store: RemoteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime(2026, 1, 1, tzinfo=UTC)
    monkeypatch.setattr(dispatcher, "OPERATIONS", {})
    assert remote_store.resettle_lines(now=now) == 0
    assert remote_store.list_queue_kinds() is None
    assert remote_store.take_queue_units("q", Rate(allowed=1, period_s=1), "", now=now) is False
    remote_store.list_step_lines({}, due_at=None).append(("changed", "by", "caller"))
    assert remote_store.list_step_lines({}, due_at=None) == []
    with pytest.raises(UnknownOperation):
        remote_store.list_queues()
