"""Operator actions use the RPC operations and stored responses that released versions expect."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from unittest import mock

import pytest

from django_belay.contract.actions import Action, Cancel, Erase, Freeze, Move, Reschedule, Retry, Unfreeze
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.dispatcher import Dispatcher
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import add

from .resent_requests_helpers import ReplaceableOwner, snapshot

#: An action, the action that prepares a ready job for it, its operation and the type of its stored response.
CASES = [
    (Retry(), Cancel(), "retry_many", list),
    (Retry(tokens=5), Cancel(), "retry_with_budget", dict),
    (Cancel(reason="enough"), None, "cancel_many", list),
    (Cancel(reason="enough", tree=True), None, "request_cancel", list),
    (Reschedule(ready_at=datetime(2100, 1, 1, tzinfo=UTC)), None, "reschedule", dict),
    (Move(priority=2), None, "move", dict),
    (Freeze(), None, "freeze", dict),
    (Unfreeze(), Freeze(), "unfreeze", dict),
    (Erase(), Cancel(), "erase_payload", dict),
]
for_each_case = pytest.mark.parametrize(
    ("action", "before", "name", "stored_type"), CASES, ids=[case[2] for case in CASES]
)


@pytest.mark.every_case
@for_each_case
def test_client_sends_the_released_operation(
    remote_store: RemoteStore,
    clock: SimClock,
    action: Action,
    before: Action | None,
    name: str,
    stored_type: type,
) -> None:
    ids = add(remote_store, clock, priority=1)
    if before is not None:
        remote_store.control(before, ids, now=clock.now())
    with mock.patch.object(
        Dispatcher, "dispatch", autospec=True, side_effect=Dispatcher.dispatch
    ) as dispatch:
        [result] = remote_store.control(action, ids, now=clock.now())
    assert result.done
    assert [call.args[2].operation.name for call in dispatch.call_args_list] == [name]


@for_each_case
def test_resent_action_gets_the_response_stored_in_the_released_form(
    own_journal: Callable[[], JournalStore],
    clock: SimClock,
    action: Action,
    before: Action | None,
    name: str,
    stored_type: type,
) -> None:
    owner = ReplaceableOwner(own_journal)
    try:
        ids = add(owner.store, clock, 2, priority=1)
        if before is not None:
            owner.store.control(before, ids, now=clock.now())
        expected = owner.send(1, "control", action, ids, now=clock.now())
        stored = owner.store.memory.table(responses.TABLE).values()
        assert {type(row["answer"]) for row in stored} == {stored_type}
        contents = snapshot(owner.store)
        owner.take_over([])
        assert owner.send(1, "control", action, ids, is_resent=True, now=clock.now()) == expected
        assert snapshot(owner.store) == contents
    finally:
        owner.store.close()
