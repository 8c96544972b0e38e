"""Storing the logs of jobs."""

from dataclasses import replace
from datetime import timedelta
from unittest import mock

from django_belay.contract.job import Lease
from django_belay.records.job_log import MAX_BYTES
from django_belay.records.retention import RetentionPolicy
from tests.behaviour.operations import ack_job, add_running


def test_only_the_lease_holder_replaces_a_log(store, one_owner, clock):
    first, second = add_running(store, clock, 2)
    ids, leases = [first.id, second.id], [Lease.from_job(first), Lease.from_job(second)]
    assert store.put_logs(leases, ["\x01" * MAX_BYTES, 2], now=clock.now()) == []
    stale = [replace(lease, leased_by="another") for lease in leases]
    assert store.put_logs([leases[0], *stale], [3, 4, 5], now=clock.now()) == []
    ack_job(store, clock, first)
    assert store.put_logs(leases[:1], [6], now=clock.now()) == []
    assert store.prune_signals(older_than=clock.advance(10)) == 0
    assert store.get_logs(ids) == [3, 2]
    store.prune_jobs(RetentionPolicy({"succeeded": timedelta(0)}), now=clock.now())
    store.put_logs(leases, [7, 8], now=clock.now())
    assert store.get_logs(ids) == [None, 8]


def test_logs_keep_every_character(store, clock):
    text = "".join(map(chr, range(1, 256))) + "\u2028😀\\"
    payloads = [{"lines": [[text, 1e16, None]]}, '\\n","}', "NULL", []]
    jobs = add_running(store, clock, len(payloads))
    store.put_logs([Lease.from_job(job) for job in jobs], payloads, now=clock.now())
    assert store.get_logs([job.id for job in jobs]) == payloads


def test_locked_job_does_not_delay_the_others(store, clock, connection):
    locked, updated = jobs = add_running(store, clock, 2)
    spy = mock.patch.object(store.session, "transaction", wraps=store.session.transaction)
    with connection.transaction(), spy as transactions:
        connection.execute("SELECT FROM belay_jobs WHERE id = %s FOR UPDATE", [locked.id])
        connection.execute("UPDATE belay_jobs SET spent_tokens = 1 WHERE id = %s", [updated.id])
        assert store.put_logs([Lease.from_job(job) for job in jobs], [1, 2], now=clock.now()) == [locked.id]
        assert store.get_logs([locked.id, updated.id]) == [None, 2]
    assert transactions.call_count == 1
