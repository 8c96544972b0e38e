"""The ``always`` key of a job that succeeded or was forked outlives the job (§5.2)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import call_command

from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Cancelled, Failed, Succeeded
from django_belay.exceptions import KeyConflict
from django_belay.records.kept_keys import INTERNAL_KEYS
from django_belay.records.replacement import FORKED
from django_belay.records.reserved import KEPT_KEY_SCOPE
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import Inserted, JobFilter, NewStep
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.postgres.sweeps import SIGNALS
from django_belay.testing.clock import SimClock
from tests.behaviour.journal.compaction_helpers import HOUR, RETENTION, run_compaction
from tests.behaviour.operations import ack_job, add_running

KEY = "welcome-zoë@example.org"
POLICY = RetentionPolicy(RETENTION)


def finish(store, clock, key=KEY, outcome=None, mode="always"):
    [job] = add_running(store, clock, unique_key=key, unique_mode=mode)
    ack_job(store, clock, job, outcome or Succeeded())
    return job.id


def prune(store, clock):
    clock.advance(2 * HOUR)
    return store.prune_jobs(POLICY, now=clock.now())


def insert(store, clock, key=KEY, **fields):
    job = NewJob(**{"kind": "k", "unique_key": key, "unique_mode": "always", **fields})
    return store.insert_jobs([job], now=clock.now())[0]


def test_key_outlives_its_job(store, clock):
    job_id = finish(store, clock)
    assert prune(store, clock) == 1
    clock.advance(timedelta(days=4_000))
    assert store.prune_signals(older_than=clock.now()) == 0

    duplicate = Inserted(job_id, "succeeded", duplicate=True)
    assert insert(store, clock, own_kinds=("k",)) == duplicate
    assert (
        store.insert_jobs([NewJob("k", unique_key=KEY, unique_mode="always")] * 2, now=clock.now())
        == [duplicate] * 2
    )
    assert store.find_held_keys([KEY, "other"]) == [KEY]
    with pytest.raises(KeyConflict, match=f"job {job_id} of kind k"):
        insert(store, clock, kind="other", own_kinds=("other",))
    assert store.list_jobs(JobFilter(), limit=9) == []
    [kept] = store.list_signals(KEPT_KEY_SCOPE)
    assert "example" not in repr(kept)


def test_other_keys_are_free_again(store, clock):
    keys = [f"{prefix}1:a" for prefix in INTERNAL_KEYS]
    for key in keys:
        finish(store, clock, key)
    finish(store, clock, "failed", Failed(error={"error": "no"}))
    finish(store, clock, "cancelled", Cancelled(reason="no"))
    finish(store, clock, "incomplete", mode="incomplete")
    keys += ["failed", "cancelled", "incomplete"]
    assert prune(store, clock) == len(keys)
    assert store.list_signals(KEPT_KEY_SCOPE) == []
    assert not any(insert(store, clock, key).duplicate for key in keys)


@pytest.mark.parametrize(
    ("outcome", "state"), [(Failed(error={"error": "no"}), "failed"), (Cancelled(reason="no"), "cancelled")]
)
def test_key_of_a_forked_job_outlives_it(store, clock, outcome, state):
    forked, other = finish(store, clock, outcome=outcome), finish(store, clock, "other", outcome)
    store.put_step(forked, NewStep(name=f"{FORKED}99", value=b"null"), now=clock.now())
    store.put_step(other, NewStep(name="fork:99", value=b"null"), now=clock.now())
    assert prune(store, clock) == 2
    assert insert(store, clock) == Inserted(forked, state, duplicate=True)
    assert not insert(store, clock, "other").duplicate


def test_sweeps_pass_over_the_kept_keys(postgres_store, clock):
    store = postgres_store
    finish(store, clock)
    prune(store, clock)
    signals = [(scope, name) for scope in ("$inbox", "$merged", "all") for name in ("a", "z")]
    for scope, name in signals:
        store.put_signal(scope, name, None, now=clock.now())
    seen, cursor = SIGNALS.read(store.session.run, None, 1)
    while cursor:
        rows, cursor = SIGNALS.read(store.session.run, cursor, 1)
        seen += rows
    assert sorted(seen) == signals


@pytest.mark.parametrize("moment", ["before", "during", "at startup", "offline"])
def test_key_survives_a_compaction(own_journal, moment):
    store, clock = own_journal(), SimClock(datetime.now(UTC) - 9 * HOUR)
    job_id = finish(store, clock)
    for number in range(40):
        finish(store, clock, f"key-{number}")
    if moment == "before":
        prune(store, clock)
    elif moment == "during":
        run_compaction(store, clock, lambda done: done and prune(store, clock))
    elif moment == "at startup":
        store.prune_on_startup(POLICY, now=clock.now() + 2 * HOUR)
    if moment != "offline":
        run_compaction(store, clock)
    store.close()
    if moment == "offline":
        call_command(
            "belay_journal", "compact", store.journal.path, "--retention", "1", "--durability", "write"
        )
    store = own_journal()
    assert store.list_jobs(JobFilter(), limit=9) == []
    assert insert(store, clock) == Inserted(job_id, "succeeded", duplicate=True)
    assert len(store.list_signals(KEPT_KEY_SCOPE)) == 41
    store.close()


def test_job_stays_while_its_key_cannot_be_written(journal_store, clock, monkeypatch):
    def refuse(*args, **kwargs):
        raise journal_error("resource_limit", "insufficient_space")

    store = journal_store
    job_id = finish(store, clock)
    finish(store, clock, None, mode=None)
    with monkeypatch.context() as patch:
        patch.setattr(store.journal, "submit", refuse)
        assert prune(store, clock) == 1
    assert store.get_job(job_id).state == "succeeded"
    assert prune(store, clock) == 1
    assert insert(store, clock).duplicate
