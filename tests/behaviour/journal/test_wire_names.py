"""What released versions send over RPC or store in the journal.

Older processes and existing journals depend on it. When renaming a method or a class, keep its old name in its
mark's ``wire_name`` or in ``responses._RECORDS``.
"""

from datetime import UTC, datetime

from django_belay.contract.job import Lease
from django_belay.storage.base import NewStep, Storage
from django_belay.storage.base.marks import get_mark
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.operations import METHODS, OPERATIONS, Operation, prepare_call
from django_belay.storage.journal.store import responses

#: The resend rule and the arguments, in order, of each wire name.
RELEASED = {
    "ack": ("write", "ack now"),
    "ack_group": ("write", "acks now"),
    "adopt_leases": ("repeatable", "leases"),
    "append_event": ("write", "job_id payload now"),
    "beat": ("repeatable", "node"),
    "cancel_many": ("write", "job_ids reason now"),
    "check_schema": ("read", ""),
    "child_ends": ("read", "parent_id ids"),
    "children": ("read", "parent_id"),
    "claim": ("repeatable", "round_ demands limited now"),
    "claim_limited": ("repeatable", "round_ demand limits local_limit now"),
    "clear_read_signal": ("write", "lease scope name sent_at step now"),
    "clear_signal": ("write", "scope name"),
    "clear_signal_in_run": ("write", "lease scope name step now"),
    "debit_rate": ("write", "bucket amount period_s now"),
    "delete_cron": ("write", "name"),
    "delete_queue": ("write", "name"),
    "durable_sequence": ("read", ""),
    "erase_payload": ("write", "job_id now"),
    "facts": ("read", ""),
    "find_by_unique_key": ("read", "key"),
    "find_claimed": ("read", "rounds"),
    "find_expired": ("read", "now limit"),
    "find_signal": ("read", "scopes name newer_than"),
    "find_spawned": ("read", "parent_id keys"),
    "find_step": ("read", "job_id name"),
    "fire_cron": ("write", "job now"),
    "freeze": ("write", "job_id now"),
    "get_job": ("read", "job_id"),
    "get_run_statuses": ("read", "job_ids"),
    "get_short_journals": ("read", "job_ids"),
    "get_standing": ("read", "job_id"),
    "get_steps": ("read", "job_id"),
    "hand_back": ("write", "leases now"),
    "has_incomplete_child": ("read", "parent_id spawns"),
    "has_open_member": ("read", "workflow_id"),
    "has_retry_ahead": ("read", "queues now"),
    "insert_fork": ("repeatable", "job job_id steps now"),
    "insert_marked": ("write", "jobs marks now"),
    "insert_members": ("repeatable", "jobs ids workflow_id now"),
    "insert_reserved": ("repeatable", "jobs ids now"),
    "last_cron_slots": ("read", ""),
    "list_crons": ("read", ""),
    "list_events": ("read", "job_id after limit"),
    "list_links": ("read", "job_id"),
    "list_nodes": ("read", ""),
    "list_queues": ("read", ""),
    "list_signals": ("read", "scope"),
    "look_at_jobs": ("read", "jobs limit"),
    "move": ("write", "job_id queue priority now"),
    "pause_cron": ("write", "name now"),
    "pause_queue": ("write", "name node now"),
    "prune_jobs": ("repeatable", "retention now limit"),
    "prune_nodes": ("repeatable", "older_than"),
    "prune_rate": ("repeatable", "older_than"),
    "prune_signals": ("repeatable", "older_than limit"),
    "put_cron": ("write", "cron now"),
    "put_queue": ("write", "name opts now"),
    "put_shared_step": ("write", "job_id step ancestor_ids now"),
    "put_signal": ("write", "scope name payload to_job now"),
    "put_step": ("write", "job_id step now"),
    "queue_stats": ("read", "now"),
    "read_clock": ("read", ""),
    "reclaim": ("repeatable", "delays follow_ups now limit"),
    "register_waiter": ("repeatable", "job_id until now"),
    "renew_leases": ("repeatable", "leases until"),
    "request_cancel": ("write", "job_id reason tree now"),
    "reschedule": ("write", "job_id ready_at now"),
    "reserve_ids": ("repeatable", "count now"),
    "resettle_parents": ("repeatable", "now limit"),
    "resettle_signals": ("repeatable", "now limit"),
    "resettle_workflows": ("repeatable", "now limit"),
    "resume_cron": ("write", "name now"),
    "resume_queue": ("write", "name node now"),
    "retry": ("write", "job_id now"),
    "retry_many": ("write", "job_ids now"),
    "retry_with_budget": ("write", "job_id usd_micros tokens now"),
    "succeed_and_claim": ("write", "round_ demands limited now successes"),
    "unfreeze": ("write", "job_id now"),
    "wake_awaiting": ("write", "scope name now"),
    "workflow_jobs": ("read", "workflow_id"),
    "workflow_states": ("read", "workflow_id"),
    "write_signal": ("write", "scope name payload to_job now"),
}
RESPONSE_NAMES = {"Applied", "Controlled", "Inbox", "Inserted", "Sent", "Stale", "Standing", "StepWritten"}


def describe(operation: Operation) -> tuple[str, str]:
    rule = "read" if operation.is_read_only else "repeatable" if operation.is_repeatable else "write"
    return rule, " ".join(parameter.name for parameter in operation.parameters)


def test_released_names_are_unchanged() -> None:
    assert {name: describe(OPERATIONS[name]) for name in RELEASED} == RELEASED
    assert set(responses._RECORDS) == set(responses._STORED_NAMES.values()) == RESPONSE_NAMES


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
