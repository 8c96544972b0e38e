"""Names that release 0d41ca8 sends over RPC or stores in the journal.

Older processes and existing journals depend on them. When renaming a method or a class, keep its old name in
``operations.WIRE_NAMES`` or ``responses._RECORDS``.
"""

from django_belay.storage.journal.rpc.operations import OPERATIONS
from django_belay.storage.journal.store import responses

OPERATION_NAMES = {
    "ack", "ack_group", "adopt_leases", "append_event", "beat", "cancel_many", "check_schema", "child_ends",
    "children", "claim", "claim_limited", "clear_signal", "clear_signal_in_run", "debit_rate", "delete_cron",
    "delete_queue", "durable_sequence", "erase_payload", "facts", "find_by_unique_key", "find_claimed",
    "find_expired", "find_signal", "find_spawned", "find_step", "fire_cron", "freeze", "get_job",
    "get_short_journals", "get_standing", "get_steps", "hand_back", "has_incomplete_child", "has_open_member",
    "has_retry_ahead", "insert_marked", "insert_members", "insert_reserved", "last_cron_slots", "list_crons",
    "list_events", "list_nodes", "list_queues", "list_signals", "look_at_jobs", "move", "pause_cron",
    "pause_queue", "prune_jobs", "prune_nodes", "prune_rate", "prune_signals", "put_cron", "put_queue",
    "put_signal", "put_step", "queue_stats", "read_clock", "reclaim", "register_waiter", "renew_leases",
    "request_cancel", "reschedule", "reserve_ids", "resettle_parents", "resettle_signals",
    "resettle_workflows", "resume_cron", "resume_queue", "retry", "retry_many", "unfreeze", "wake_awaiting",
    "workflow_jobs", "workflow_states", "write_signal",
}  # fmt: skip
RESPONSE_NAMES = {"Applied", "Controlled", "Inserted", "Stale", "Standing", "StepWritten"}


def test_released_names_are_unchanged() -> None:
    assert set(OPERATIONS) == {operation.name for operation in OPERATIONS.values()} >= OPERATION_NAMES
    assert set(responses._RECORDS) == set(responses._STORED_NAMES.values()) == RESPONSE_NAMES
