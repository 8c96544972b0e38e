"""An operator action that is resent to a new owner is applied once."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime

import pytest

from django_belay.contract.actions import Action, Cancel, Erase, Freeze, Move, Reschedule, Retry, Unfreeze
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import add

from .resent_requests_helpers import ReplaceableOwner, snapshot

#: An action, and the action that prepares a ready job for it.
CASES = {
    "retry": (Retry(), Cancel()),
    "retry with a budget": (Retry(tokens=5), Cancel()),
    "cancel": (Cancel(reason="enough"), None),
    "cancel a tree": (Cancel(reason="enough", tree=True), None),
    "reschedule": (Reschedule(ready_at=datetime(2100, 1, 1, tzinfo=UTC)), None),
    "move": (Move(priority=2), None),
    "freeze": (Freeze(), None),
    "unfreeze": (Unfreeze(), Freeze()),
    "erase": (Erase(), Cancel()),
}


@pytest.mark.parametrize(("action", "before"), CASES.values(), ids=CASES)
def test_resent_action_gets_the_stored_response(
    own_journal: Callable[[], JournalStore],
    clock: SimClock,
    action: Action,
    before: Action | None,
) -> None:
    owner = ReplaceableOwner(own_journal)
    try:
        ids = add(owner.store, clock, 2, priority=1)
        if before is not None:
            owner.store.control(before, ids, now=clock.now())
        expected = owner.send(1, "control", action, ids, now=clock.now())
        assert owner.store.memory.table(responses.TABLE)
        contents = snapshot(owner.store)
        owner.take_over([])
        assert owner.send(1, "control", action, ids, is_resent=True, now=clock.now()) == expected
        assert snapshot(owner.store) == contents
    finally:
        owner.store.close()
