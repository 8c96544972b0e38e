"""Which operations the journal's RPC sends and allows."""

from datetime import UTC, datetime

import pytest

from django_belay.contract.job import Lease
from django_belay.contract.outcome import Awaiting
from django_belay.storage.base import Ack, Storage
from django_belay.storage.base.declarations import get_declaration
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.codec import DecodeError
from django_belay.storage.journal.rpc.operations import OPERATIONS


def test_only_declared_methods_are_allowed() -> None:
    assert not OPERATIONS.keys() & {
        "close",
        "for_server",
        "listener",
        "prune_on_startup",
        "prune_responses",
        "watch",
    }
    assert not [name for name in OPERATIONS if name.startswith("_")]


def test_client_forwards_every_operation_that_is_not_local() -> None:
    for name in dir(Storage):
        method = getattr(Storage, name)
        if (
            callable(method)
            and not name.startswith("_")
            and not getattr(get_declaration(method), "is_local", False)
        ):
            assert getattr(RemoteStore, name).__code__.co_filename.endswith("client.py"), name


def test_wait_that_is_nested_too_deeply_is_rejected() -> None:
    inner = Awaiting(scope="auction", name="closed", read_scopes=())
    wait = Awaiting(scope="job:1", name="bid", read_scopes=("lot",), others=(inner,))
    ack = Ack(lease=Lease(job_id=1, attempt=1, leased_by="w"), outcome=wait)
    call = {"ack": ack, "now": datetime(2026, 1, 1, tzinfo=UTC)}
    operation = OPERATIONS["ack"]
    assert operation.decode_call(operation.encode_call((), call)) == call

    encoded = operation.encode_call((), call)
    [_, (_, fields), _], _ = encoded
    for _ in range(500):
        fields[-1] = [["job:1", "bid", [], None, None, fields[-1]]]
    with pytest.raises(DecodeError, match="nested too deeply"):
        operation.decode_call(encoded)
