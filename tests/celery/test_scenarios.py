"""The same Celery project must behave the same on Celery with Redis and on the bridge.

The scenarios are the functions in ``sample/scenarios``. For each target, one client process runs them against
one worker and reports what they observe. The expected values describe Celery: the "celery" target checks them.
The "postgres" target is the bridge with default options, and "journal" is the bridge with thread isolation.
"""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.merge

#: Scenarios that need a process per task, and so do not apply to thread isolation.
NEED_A_PROCESS = {
    "chord_with_killed_header",
    "killed_process",
    "killed_process_reports_failure",
    "killed_process_with_acks_late",
    "killed_process_with_reject_on_worker_lost",
    "revoke_and_terminate",
    "task_waits_for_a_task",
}
#: Celery fails a task with an unknown name. The bridge keeps it for a worker that knows the name.
CELERY_ONLY = {"send_task_with_unknown_name"}

OUT_OF_STOCK = "OutOfStock('sku-1', 3)"
REVOKED = ["REVOKED", "TaskRevokedError"]
WAITED = {"waited": True}
FAILED_CHORD = {"body": ["FAILURE", "ChordError"], "body_ran": False, "errbacks": 1}
NO_RESULT = ["PENDING", False, False, False, None]
SUCCESS_EVENTS = [
    ["on_success", "EUR"],
    ["task_success", "EUR"],
    ["after_return", "SUCCESS"],
    ["task_postrun", "SUCCESS"],
]
ROUND_TRIPPED = {
    "dict_order": "{'zebra': 1, 'a': {'yy': 1, 'x': 2}, 'mm': 3}",
    "containers": "[[1, 2], {'1': None}, [], True]",
    "datetime": "[datetime.datetime(2024, 2, 29, 1, 2, 3, 4, tzinfo=datetime.timezone.utc), "
    "datetime.datetime(2024, 2, 29, 0, 0), datetime.date(2024, 2, 29)]",
    "decimal": "Decimal('1.10')",
    "uuid": "UUID('00000000-0000-0000-0000-000000000001')",
    "bytes": r"[b'text', b'\x00\xff']",
    "strings": r"['\\u0000', '\xe9\U0001f600']",
    "numbers": "[1.0, -0.0, 0.1, 1e+300, inf, nan, 1180591620717411303424]",
}


def start_events(action):
    return [["task_prerun", [action]], ["before_start", [action]], ["__call__"]]


CALLS = {
    "delay": [["SUCCESS", 5], ["SUCCESS", 6]],
    "delay_with_wrong_arguments": "TypeError",
    "delay_with_unserializable_argument": "EncodeError",
    "delay_on_commit": {"returned": None, "before_commit": [], "after_commit": ["committed"]},
    "countdown": WAITED,
    "eta": WAITED,
    "eta_in_the_past": ["SUCCESS", 3],
    "expires": {"result": REVOKED, "ran": ["in time"]},
    "queue": ["celery", "mail", "mail"],
    "queue_without_worker": "PENDING",
    "routes": ["reports", "reports", "mail"],
    "priority_order": ["0", "default", "3", "6a", "6b", "9"],
    "headers": {"headers": {"tenant": "acme", "flags": [1, {"beta": True}]}, "tenant": "acme"},
    "custom_options": "[UUID('00000000-0000-0000-0000-000000000001'), "
    "['a', {'due': datetime.date(2024, 2, 29)}], 'missing']",
    "task_id": ["order/17: é", {"id": "order/17: é"}, {"id": "order/17: é"}],
    "task_id_reused_after_finishing": [2, 4],
    "task_id_reused_after_failing": [["FAILURE", "OutOfStock"], 4],
    "task_id_reused_while_queued": ["first", "second"],
    "link": {"result": 3, "linked": [3], "children": [3]},
    "link_several": [3, 10],
    "link_error": [{"id": True, "exception": OUT_OF_STOCK}],
    "link_error_with_task_id": ["FAILURE"],
    "send_task": ["SUCCESS", 6],
    "send_task_with_wrong_arguments": ["FAILURE", "TypeError"],
    "send_task_with_unknown_name": "NotRegistered('shop.tasks.missing')",
    "task_imported_by_urlconf": ["SUCCESS", "confirmed"],
    "task_imported_by_system_check": ["SUCCESS", "audited"],
    "setup_signals_reach_tasks": [
        ["after_setup_logger", "root", 1],
        ["after_setup_task_logger", "celery.task", 1],
        ["celeryd_after_setup"],
    ],
    "task_imported_by_imports_option": ["SUCCESS", "exported"],
    "explicit_producer": ["SUCCESS", 3],
    "eager_mode": {
        "result": ["EagerResult", "SUCCESS", {"is_eager": True}],
        "failure": ["FAILURE", OUT_OF_STOCK],
        "retry": ["done", 3],
        "chain": 9,
        "chord": 10,
    },
    "apply": ["SUCCESS", {"is_eager": True}],
    "argument_fidelity": {name: f"[({text},), {{}}]" for name, text in ROUND_TRIPPED.items()},
    "result_fidelity": ROUND_TRIPPED,
    "keyword_order": "[(), {'zebra': 1, 'a': 2, 'mm': 3}]",
    "nul_character": [r"[('a\x00b',), {'key': '\x00'}]", "a\x00b"],
    "lone_surrogate": [r"[('\ud800',), {}]", r"'\ud800'"],
    "header_fidelity": r"{'zebra': 'a\x00b', 'a': Decimal('1.10')}",
    "large_argument": 500_000,
    "large_result": 2_000_000,
    "compression": ["SUCCESS", 3],
}
TASKS = {
    "request_defaults": {
        "task": "shop.tasks.request_fields",
        "retries": 0,
        "is_eager": False,
        "called_directly": False,
        **dict.fromkeys(["parent_id", "group", "chord", "eta", "expires"]),
    },
    "request_ids": {"id": True, "root_id": True, "correlation_id": True},
    "request_options": {
        "args": ["args", "kwargs", "eta", "expires", "timelimit", "shadow"],
        "kwargs": {"colour": "red"},
        "eta": "2020-01-01T00:00:00+00:00",
        "expires": True,
        "timelimit": [600, 500],
        "shadow": "alias",
    },
    "task_context": {
        "current_task": "shop.tasks.context",
        "has_hostname": True,
        "priority": 3,
        "in_transaction": False,
    },
    "direct_call_in_a_task": {"called_directly": True, "id": None},
    "task_sends_a_task": {"parent_id": True, "root_id": True, "children": [True]},
    "task_waits_for_a_task": ["FAILURE", "RuntimeError"],
    "task_uses_the_database": ["SUCCESS", 42],
    "base_class_overrides_apply_async": "acme",
    "class_based_task": 90,
    "hooks_and_signals_on_success": [*start_events("succeed"), *SUCCESS_EVENTS],
    "hooks_and_signals_on_failure": [
        *start_events("fail"),
        ["on_failure", "OutOfStock('sku-5')"],
        ["task_failure", "OutOfStock('sku-5')"],
        ["after_return", "FAILURE"],
        ["task_postrun", "FAILURE"],
    ],
    "hooks_and_signals_on_retry": [
        [
            *start_events("retry"),
            ["on_retry", "OutOfStock('sku-5')"],
            ["task_retry", "OutOfStock('sku-5')"],
            ["task_postrun", "RETRY"],
        ],
        [*start_events("retry"), *SUCCESS_EVENTS],
    ],
    "publish_signals": {
        "signals": [
            ["before_task_publish", "shop.tasks.audited", ["header"], "celery"],
            ["after_task_publish", "shop.tasks.audited", ["header"], "celery"],
        ],
        "header": "added by a receiver",
    },
    "publish_signals_on_retry": ["after_task_publish"] * 2 + ["before_task_publish"] * 2,
    "task_received_signal": [["shop.tasks.audited", ["succeed"]]],
    "task_revoked_signal_on_expiry": [{"terminated": False, "expired": True}],
    "worker_init_signal": True,
    "worker_process_init_signal": True,
    "failure_is_not_retried": {"result": ["FAILURE", OUT_OF_STOCK], "runs": 1},
    "unserializable_result": ["FAILURE", "EncodeError"],
    "retry": {"result": "done", "retries": [0, 1, 2], "same_id": True, **WAITED},
    "retry_keeps_arguments_queue_and_headers": {
        "args": [1],
        "kwargs": {"a": 2},
        "queue": "mail",
        "tenant": "acme",
    },
    "retry_with_new_arguments": {"args": [3, 4], "kwargs": {"b": 5}, "queue": "celery", "tenant": None},
    "retry_on_another_queue": "reports",
    "retry_state": {"info": "OutOfStock('sku-3')", "ready": False},
    "retries_exhausted": {"result": ["FAILURE", "MaxRetriesExceededError"], "retries": [0, 1, 2]},
    "retries_exhausted_with_exception": {
        "result": ["FAILURE", "OutOfStock('sku-2')"],
        "retries": [0, 1, 2],
        "errbacks": 1,
    },
    "retry_without_limit": ["SUCCESS", 12],
    "retry_without_raising": [0, 1],
    "autoretry_for": {"result": ["SUCCESS", "in stock"], "retries": [0, 1, 2]},
    "autoretry_exhausted": {"result": ["FAILURE", "OutOfStock('sku-4')"], "retries": [0, 1, 2]},
    "autoretry_for_another_exception": {"result": ["FAILURE", "KeyError('sku-4')"], "retries": [0]},
    "autoretry_backoff": WAITED,
    "ignore": {"events": [["task_postrun", "IGNORED"]], "state": "PENDING", "callbacks": []},
    "reject": {"runs": 1, "rejected": True},
    "reject_and_requeue": ["SUCCESS", {"redelivered": [False, True]}],
    "replace": ["SUCCESS", 3],
    "replace_keeps_the_id": True,
    "replace_with_failing_task": ["FAILURE", OUT_OF_STOCK],
    "replace_with_canvas": [9, [3, 7], 10],
    "soft_time_limit": {"result": ["SUCCESS", "cleaned up"], **WAITED},
    "soft_time_limit_in_a_system_call": {"result": ["SUCCESS", "cleaned up"], **WAITED},
    "soft_time_limit_per_call": {"result": ["FAILURE", "SoftTimeLimitExceeded"], **WAITED},
    "soft_time_limit_raised_per_call": ["SUCCESS", "finished"],
    "hard_time_limit": {"result": ["FAILURE", "TimeLimitExceeded(2)"], **WAITED},
    "hard_time_limit_per_call": {
        "result": ["FAILURE", "TimeLimitExceeded"],
        "errback": "TimeLimitExceeded(2)",
        **WAITED,
    },
    "hard_time_limit_after_soft": {
        "result": ["FAILURE", "TimeLimitExceeded"],
        "soft": ["cleaned up"],
        **WAITED,
    },
    "killed_process": {"result": ["FAILURE", "WorkerLostError"], "runs": 1},
    "killed_process_with_acks_late": {"result": ["FAILURE", "WorkerLostError"], "runs": 1},
    "killed_process_with_reject_on_worker_lost": {"result": ["SUCCESS", "str"], "runs": 2},
    "killed_process_reports_failure": {"errback": "WorkerLostError", "task_failure": "WorkerLostError"},
    "rate_limit": WAITED,
}
RESULTS = {
    "result_of_unknown_id": NO_RESULT,
    "result_of_success": {
        "status": ["SUCCESS", True, True, False, 3],
        "traceback": None,
        "has_date_done": True,
    },
    "result_of_none": ["SUCCESS", None],
    "result_of_failure": {
        "status": ["FAILURE", True, False, True, OUT_OF_STOCK],
        "raises_own_class": True,
        "traceback_has_source": True,
        "traceback_ends": "shop.tasks.OutOfStock: ('sku-1', 3)",
    },
    "get_times_out": "celery.exceptions.TimeoutError",
    "forget": NO_RESULT,
    "state_while_running": ["PENDING", ["SUCCESS", "done"]],
    "track_started": [["STARTED", ["hostname", "pid"]], ["SUCCESS", "done"]],
    "update_state": [["PROGRESS", {"done": 1, "total": 2}], ["SUCCESS", "done"]],
    "update_state_then_ignore": ["ARCHIVED", {"shelf": 7}],
    "store_result_without_a_task": ["SUCCESS", {"rows": 3}],
    "ignore_result": {"get": None, "state": "PENDING"},
    "ignore_result_per_call": {"get": None, "state": "PENDING"},
    "revoke_before_start": {"result": REVOKED, "ran": ["next"]},
    "revoke_with_eta": {"result": REVOKED, "ran": []},
    "revoke_before_sending": {"state": "REVOKED", "ran": []},
    "revoke_does_not_stop_a_running_task": ["finished"],
    "revoke_and_terminate": {"result": REVOKED, "task_revoked": {"terminated": True, "expired": False}},
    "revoke_group": [REVOKED, REVOKED],
    "group_result_save_and_restore": {"same_id": True, "values": [0, 2, 4], "deleted": None},
    "result_as_tuple": [9, 3],
    "inspect_workers": {
        "ping": [{"ok": "pong"}, True],
        "query_task": True,
        "active": [
            10,
            "shop.tasks.occupy_slot",
            [
                "acknowledged",
                "args",
                "delivery_info",
                "hostname",
                "id",
                "kwargs",
                "name",
                "time_start",
                "type",
                "worker_pid",
            ],
        ],
        "reserved": [],
        "scheduled": [["eta", "priority", "request"], [1, 2]],
        "registered": True,
        "queues": ["celery", "mail", "reports"],
        "slots": 10,
        "revoke": "tasks {'ID'} flagged as revoked",
    },
}
CANVAS = {
    "chain_passes_results": [13, 9, 3],
    "chain_with_immutable_signature": 25,
    "chain_across_queues": "reports",
    "chain_ids": [True, True],
    "chain_with_retry": 9,
    "chain_with_replace": 13,
    "chain_with_failure": {
        "raises": OUT_OF_STOCK,
        "first": ["SUCCESS", 3],
        "last_ran": False,
        "errbacks": [OUT_OF_STOCK],
    },
    "group_results": {"values": [0, 2, 4, 6, 8], "completed": 5, "successful": True},
    "group_request_fields": [[True, 0], [True, 1]],
    "empty_group": [],
    "group_with_failure": {"values": [3, OUT_OF_STOCK], "failed": True, "raises": OUT_OF_STOCK},
    "group_errback": [OUT_OF_STOCK],
    "chord_result": [10, [3, 7]],
    "chord_keeps_header_order": ["first", "second"],
    "chord_waits_for_header": {"early": [], "result": [1, 2]},
    "chord_body_runs_once": [list(range(12))],
    "chord_with_short_header": [0, 3],
    "chord_with_retry": [1, 2],
    "chord_with_replace": [3, [3, 7]],
    "chord_with_ignored_results": ["body"],
    "chord_with_failing_header": FAILED_CHORD,
    "chord_with_failing_chain_in_header": FAILED_CHORD,
    "chord_with_timed_out_header": FAILED_CHORD,
    "chord_with_expired_header": FAILED_CHORD,
    "chord_with_killed_header": FAILED_CHORD,
    "chord_with_failing_body": {"body": ["FAILURE", OUT_OF_STOCK], "errbacks": [OUT_OF_STOCK]},
    "group_in_chain": 11,
    "chain_ending_in_group": [4, 6],
    "chains_in_group": [20, 40],
    "chains_in_chord": [20, 40],
    "chords_in_chord": [10, [3, 7]],
    "chords_in_chain": 23,
    "group_as_chord_body": [10, [3, 7]],
    "failure_in_nested_chord": FAILED_CHORD,
    "map_starmap_and_chunks": [[3, 7, 11], [3, 7, 11], [[3, 7], [11]]],
}
SCHEDULES = {
    "beat_crontab": [[None, "mail", "acme"]],
    "beat_interval_with_lazy_argument": ["int", "celery"],
    "beat_schedule_class": [[], [1, 2], []],
}
EXPECTED = CALLS | TASKS | RESULTS | CANVAS | SCHEDULES
#: What the bridge observes where it differs from Celery on purpose. The migration guide lists each difference.
DIFFERENCES = {"task_received_signal": [], "unserializable_result": ["SUCCESS", "str"]}


@pytest.fixture(scope="module")
def target(request):
    return request.param


@pytest.fixture(scope="module")
def report(request, target, sample):
    """The client's report on the scenarios of this target that pytest selected."""
    cases = [item.callspec.params for item in request.session.items if item.path == request.path]
    client = subprocess.run(
        [sys.executable, "-m", "scenarios", *(case["name"] for case in cases if case["target"] == target)],
        cwd=sample.path,
        env=sample.environment,
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert client.returncode == 0, client.stderr[-3000:]
    report = json.loads(client.stdout)
    assert report["defined"] == sorted(EXPECTED), "Every scenario needs an expected value."
    return report["scenarios"]


def observed(report, sample, name):
    if "error" in report[name]:
        pytest.fail(f"{report[name]['error']}\nSee {sample.path / 'worker.log'}", pytrace=False)
    return report[name]["observed"]


def expected(target, name):
    return (EXPECTED if target == "celery" else EXPECTED | DIFFERENCES)[name]


def on(*targets):
    """Parametrize a test by target. With --dist=loadgroup, a target's tests share one process and worker."""
    # The run on Celery itself checks only the expected values, and the journal's is a repeat.
    marks = {"celery": [pytest.mark.release], "postgres": [], "journal": [pytest.mark.release]}
    params = [pytest.param(one, marks=[pytest.mark.xdist_group(one), *marks[one]]) for one in targets]
    return pytest.mark.parametrize("target", params, indirect=True, scope="module")


@pytest.mark.parametrize("name", [name for name in EXPECTED if name not in NEED_A_PROCESS | CELERY_ONLY])
@on("celery", "postgres", "journal")
def test_scenario(report, sample, target, name):
    value = observed(report, sample, name)
    assert value == expected(target, name)


@pytest.mark.parametrize("name", sorted(NEED_A_PROCESS))
@on("celery", "postgres")
def test_scenario_that_needs_a_process(report, sample, target, name):
    value = observed(report, sample, name)
    assert value == expected(target, name)


@pytest.mark.parametrize("name", sorted(CELERY_ONLY))
@on("celery")
def test_scenario_that_the_bridge_does_not_finish(report, sample, name):
    assert observed(report, sample, name) == EXPECTED[name]
