"""A salvage or an import gives a journal a new store ID, but its jobs keep their IDs.

Two journals that give out the same job ID simulate this.
"""

from __future__ import annotations

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import conf, job
from django_belay.db.journal_connection import journal_directory, try_serve
from django_belay.registry import registry
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.testing import drain

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.journal,
]

JOB_ID = 2**52


@pytest.mark.parametrize("is_atomic_step", [True, False])
def test_step_that_the_new_store_has_not_received_is_not_committed_again(
    is_atomic_step, tmp_path, settings, monkeypatch
):
    monkeypatch.setattr("django_belay.db.is_test_run", lambda: False)
    monkeypatch.setattr(registry, "_by_kind", dict(registry._by_kind))
    monkeypatch.setattr(JournalDirectory, "take_ids", lambda *_: JOB_ID)
    name = f"create {is_atomic_step}"  # The outbox is not flushed between tests.
    calls = []

    def create():
        calls.append(Group.objects.create(name=f"group {len(calls)}"))

    @job(kind="replaced_store.create")
    def create_group(ctx):
        if is_atomic_step:
            return ctx.step(name, create, atomic=True)
        with transaction.atomic():
            return ctx.step(name, create)

    for store in ("old", "new"):
        options = {"directory": tmp_path / store, "durability": "write", "auto_serve": False}
        storage = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
        settings.BELAY = {**settings.BELAY, "STORAGE": storage}
        with try_serve(journal_directory(conf.get().journal), conf.get().journal):
            assert create_group.enqueue().id == JOB_ID
            drain(limit=1)

    assert len(calls) == 2  # The function runs again, but its transaction is rolled back.
    assert [group.name for group in Group.objects.all()] == ["group 0"]
