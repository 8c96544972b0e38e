"""Which operations the journal's RPC sends and allows. ``tests/compat`` checks their released format."""

from datetime import UTC, datetime

from django_belay.contract.job import Lease
from django_belay.storage.base import NewStep, Storage
from django_belay.storage.base.marks import get_mark
from django_belay.storage.journal.rpc.client import RemoteStore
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
        if callable(method) and not name.startswith("_") and not getattr(get_mark(method), "is_local", False):
            assert getattr(RemoteStore, name).__code__.co_filename.endswith("client.py"), name
