"""Storing the value that a job publishes."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from django_belay.contract.job import JSON, Job, Lease
from django_belay.contract.names import job_scope
from django_belay.records.reserved import JOB_SIGNALS, STATE_SIGNAL
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add_running


def read(store: Storage, job: Job) -> JSON:
    signal = store.find_signal([job_scope(job.id)], STATE_SIGNAL)
    return signal and signal.payload


def test_only_the_lease_holder_replaces_the_value(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    lease = Lease.from_job(job)
    assert store.put_state(lease, 1, now=clock.now())
    assert store.put_state(lease, {"n": 2}, now=clock.now())
    assert not store.put_state(replace(lease, leased_by="another"), 3, now=clock.now())
    ack_job(store, clock, job)
    assert not store.put_state(lease, 4, now=clock.now())
    assert read(store, job) == {"n": 2}


def test_value_is_kept_for_as_long_as_its_job(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_state(Lease.from_job(job), 1, now=clock.now())
    ack_job(store, clock, job)
    assert store.prune_signals(older_than=clock.advance(10)) == 0
    assert read(store, job) == 1
    assert store.prune_jobs(RetentionPolicy({"succeeded": timedelta(0)}), now=clock.now()) == 1
    assert read(store, job) is None


def test_pruning_a_job_deletes_only_its_own_records(store: Storage, clock: SimClock) -> None:
    """Another job may still read a signal that was sent to this one's scope (§8.1)."""
    pruned, kept = add_running(store, clock, 2)
    names = {*JOB_SIGNALS, "go"}
    scopes = [job_scope(pruned.id), job_scope(kept.id), "other"]
    for scope in scopes:
        for name in names:
            store.write_signal(scope, name, 1, now=clock.now())
    ack_job(store, clock, pruned)
    assert store.prune_jobs(RetentionPolicy({"succeeded": timedelta(0)}), now=clock.now()) == 1
    assert [{signal.name for signal in store.list_signals(scope)} for scope in scopes] == [
        {"go"},
        names,
        names,
    ]


def test_value_that_an_earlier_release_left_behind_expires(store: Storage, clock: SimClock) -> None:
    store.write_signal(job_scope(7), STATE_SIGNAL, 1, now=clock.now())
    assert store.prune_signals(older_than=clock.now()) == 1
