"""Poison rows: invalid or extreme rows that a manual edit or a bug could leave in the tables.

``POISONS`` maps a description to a function that inserts the rows.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from django.db import connection

#: The queue that poison rows share with valid jobs.
QUEUE = "default"
LONG_AGO = "2020-01-01 00:00:00+00"
FAR_FUTURE = "290000-01-01 00:00:00+00"
DEEP = "[" * 3000 + "]" * 3000
TRUNCATED_ETF = b"\x83t\xff\xff\xff\xff"
MAX_INT, MIN_INT = 2**31 - 1, -(2**31)
MAX_BIGINT = 2**63 - 1


def execute(sql: str, *values: Any) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchone() if cursor.description else None


def insert_job(**columns: Any) -> int:
    """Insert a ready job of a registered kind, overriding ``columns``, and return its ID."""
    values = {
        "kind": "belay_testapp.echo", "queue": QUEUE, "state": "ready", "input": '{"value": 1}',
        "inserted_at": datetime.now(UTC), **columns,
    }  # fmt: skip
    names = ", ".join(values)
    return int(
        execute(
            f"INSERT INTO belay_jobs ({names}) VALUES ({', '.join(['%s'] * len(values))}) RETURNING id",
            *values.values(),
        )[0]
    )


def insert_job_with_step(name: str, value: bytes | None, *, seq: int = 1, **columns: Any) -> int:
    """Insert a job with one recorded step, and return the job's ID."""
    job_id = insert_job(**columns)
    execute(
        "INSERT INTO belay_steps (job_id, seq, name, value, inserted_at) VALUES (%s, %s, %s, %s, %s)",
        job_id, seq, name, value, datetime.now(UTC),
    )  # fmt: skip
    return job_id


def _row(**columns: Any) -> Callable[[], Any]:
    return lambda: insert_job(**columns)


def _running(**columns: Any) -> Callable[[], Any]:
    values = {"state": "running", "attempt": 1, "leased_by": "x:1:1", "lease_until": LONG_AGO, **columns}
    return lambda: insert_job(**values)


def _finished(state: str = "succeeded", **columns: Any) -> Callable[[], Any]:
    return lambda: insert_job(**{"state": state, "finished_at": LONG_AGO, "attempt": 1, **columns})


def _waiting(**columns: Any) -> Callable[[], Any]:
    return lambda: insert_job(**{"state": "awaiting", "await_scope": "odd", "await_name": "go", **columns})


def _held(**columns: Any) -> Callable[[], Any]:
    values = {"state": "held", "workflow_id": "w", "wf_name": "odd", "wf_deps": ["gone"], **columns}
    return lambda: insert_job(**values)


def _step(name: str, value: bytes | None, **columns: Any) -> Callable[[], Any]:
    return lambda: insert_job_with_step(name, value, **columns)


def _parked_with_step(name: str, value: bytes) -> Callable[[], Any]:
    """Return a function that inserts a waiting job, its signal and a corrupt step for the wait."""

    def plant() -> None:
        insert_job_with_step(name, value, state="awaiting", await_scope="odd:wait", await_name="go")
        execute(
            "INSERT INTO belay_signals (scope, name, payload, inserted_at) VALUES ('odd:wait', 'go', '1', %s)",
            datetime.now(UTC),
        )

    return plant


def _plant_cost(amount: int) -> None:
    """Insert a step that has just spent ``amount`` microdollars and tokens."""
    execute(
        "INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at) "
        "VALUES (%s, 1, 'dear', '1', %s, %s, %s)",
        insert_job(), amount, amount, datetime.now(UTC),
    )  # fmt: skip


def _event(seq: int, payload: str | None) -> Callable[[], Any]:
    def plant() -> None:
        execute(
            "INSERT INTO belay_events (job_id, seq, payload, inserted_at) VALUES (%s, %s, %s, '-infinity')",
            insert_job(), seq, payload,
        )  # fmt: skip

    return plant


def _table(sql: str, *values: Any) -> Callable[[], Any]:
    return lambda: execute(sql, *values)


def _signal(scope: str, name: str, payload: str | None, inserted_at: str | None) -> Callable[[], Any]:
    return _table(
        "INSERT INTO belay_signals (scope, name, payload, inserted_at) VALUES (%s, %s, %s, %s)",
        scope, name, payload, inserted_at,
    )  # fmt: skip


def _rate(window_start: int, count: int) -> Callable[[], Any]:
    """Return a function that gives the queue a rate limit and inserts a window for it."""

    def plant() -> None:
        execute(
            "INSERT INTO belay_queues (name, opts) VALUES (%s, %s)",
            QUEUE, '{"rate": {"allowed": 1000, "period": 60}}',
        )  # fmt: skip
        execute("INSERT INTO belay_rate VALUES (%s, %s, %s)", f"queue:{QUEUE}", window_start, count)

    return plant


def _queue(name: str, opts: str, updated_at: str | None = None) -> Callable[[], Any]:
    return _table(
        "INSERT INTO belay_queues (name, opts, updated_at) VALUES (%s, %s, %s)", name, opts, updated_at
    )


def _cron(name: str, **columns: Any) -> Callable[[], Any]:
    values = {"name": name, "expression": "* * * * *", "worker": "belay_testapp.echo", **columns}
    return _table(
        f"INSERT INTO belay_crons ({', '.join(values)}) VALUES ({', '.join(['%s'] * len(values))})",
        *values.values(),
    )


def _cron_with_extras(timezone_name: str | None, catch_up: str | None) -> Callable[[], Any]:
    def plant() -> None:
        _cron("odd-own")()
        execute("INSERT INTO belay_x_crons VALUES ('odd-own', %s, %s)", timezone_name, catch_up)

    return plant


POISONS: dict[str, Callable[[], Any]] = {
    # timestamps
    "ready at infinity": _row(ready_at="infinity"),
    "ready at -infinity": _row(ready_at="-infinity"),
    "ready in the year 290000": _row(ready_at=FAR_FUTURE),
    "ready in the year 1": _row(ready_at="0001-01-01 00:00:00+05"),
    "ready BC": _row(ready_at="4000-01-01 00:00:00+00 BC"),
    "inserted at infinity, unknown kind": _row(kind="Odd", inserted_at="infinity"),
    "inserted at -infinity, unknown kind": _row(kind="Odd", inserted_at="-infinity"),
    "inserted at -infinity": _row(inserted_at="-infinity"),
    "started at infinity": _row(started_at="infinity", attempt=1),
    # kinds, queues and counters
    "unknown kind": _row(kind="Nobody.Knows"),
    "empty kind": _row(kind=""),
    "kind with control characters": _row(kind="\x1b[31m\r\n\u202ekind"),
    "unknown state": _row(state="frozen"),
    "empty queue": _row(queue=""),
    "long queue name with a newline": _row(queue='a "queue"\nand more ' + "q" * 1000),
    "minimum priority": _row(priority=MIN_INT),
    "maximum priority": _row(priority=MAX_INT),
    "maximum attempt": _row(attempt=MAX_INT, max_attempts=MAX_INT),
    "negative attempt": _row(attempt=-7),
    "minimum attempt": _row(attempt=MIN_INT),
    "no attempts allowed": _row(max_attempts=0),
    "minimum max_attempts": _row(max_attempts=MIN_INT),
    "maximum spend": _row(spent_usd_micros=MAX_BIGINT, spent_tokens=MAX_BIGINT, budget_tokens=-1),
    "unknown unique mode": _row(unique_key="k", unique_mode="sometimes"),
    # values
    "input is a list": _row(input="[1, 2]"),
    "input is a string": _row(input='"text"'),
    "input is null": _row(input="null"),
    "input with a float overflow": _row(input='{"value": 1e400}'),
    "input too deep": _row(input=f'{{"value": {DEEP}}}'),
    "input cannot be decrypted": _row(input='{"$enc": "AAAA"}'),
    "input whose $enc is a number": _row(kind="belay_testapp.secret", input='{"$enc": 5}'),
    "input has unknown arguments": _row(input='{"other": 1}'),
    "meta is a list": _row(meta="[1]"),
    "meta is a string": _row(meta='"text"'),
    "errors are an object": _row(input="[]", errors='{"not": "a list"}'),
    "errors are a number": _row(input="[]", errors="1e400"),
    "errors are full of numbers": _row(input="[]", errors="[" + ", ".join(["1"] * 60) + "]"),
    "error entries are malformed": _finished(
        "failed", errors='["text", null, [1], {"error": {"a": 1}, "attempt": "x"}]'
    ),
    "errors are too deep": _finished("failed", errors=DEEP),
    "result is truncated": _finished(result=TRUNCATED_ETF),
    "result is empty": _finished(result=b""),
    "result is not UTF-8": _finished(result=b"\xff\xfe"),
    "result is too deep": _finished(result=DEEP.encode()),
    "result of a failed job": _finished("failed", result=b"1", errors="[]"),
    # ids
    "maximum id": _row(id=MAX_BIGINT),
    "id zero": _row(id=0, state="awaiting", await_scope="job:0", await_name="$children"),
    # leases
    "running without a lease": _running(lease_until=None, leased_by=None),
    "running under an endless lease": _running(lease_until="infinity"),
    "expired at -infinity without a holder": _running(lease_until="-infinity", leased_by=None),
    "expired BC": _running(lease_until="4000-01-01 00:00:00+00 BC"),
    "expired with the maximum attempt": _running(attempt=MAX_INT, max_attempts=MAX_INT),
    "expired with the minimum attempt": _running(attempt=MIN_INT),
    "expired, kind unknown, errors a number": _running(kind="Odd", errors="7"),
    "expired with a missing parent": _running(parent_id=-1),
    "expired in a workflow without a name": _running(workflow_id="", wf_name=None),
    "ready under a lease": _row(leased_by="x:1:1", lease_until="infinity"),
    # waits
    "waiting since -infinity": _waiting(ready_at="-infinity"),
    "waiting forever": _waiting(ready_at="infinity"),
    "waiting for nothing": _waiting(await_scope=None, await_name=None),
    "waiting for nothing, due": _waiting(await_scope=None, await_name=None, ready_at=LONG_AGO),
    "waiting in an invalid job scope": _waiting(await_scope="job:99999999999999999999", ready_at=LONG_AGO),
    "waiting for children without any": _waiting(await_name="$children"),
    "wait whose deadline is broken": _parked_with_step("$await:go:1:until", b"{"),
    "wait whose deadline is a list": _parked_with_step("$await:go:1:until", b"[1]"),
    "wait whose deadline has invalid fields": _parked_with_step(
        "$await:go:1:until", b'{"until": "yesterday", "newer_than": 7}'
    ),
    "wait whose number is invalid": _parked_with_step("$await:go:x:until", b"{}"),
    # workflows and parents
    "held outside of any workflow": _held(workflow_id=None, wf_name=None),
    "held without dependencies": _held(wf_deps=[]),
    "held for a missing job": _held(),
    "held for itself": _held(wf_deps=["odd"]),
    "held for a null dependency": _held(wf_deps=[None]),
    "held for a nested array of names": _held(wf_deps=[["gone", "a"], ["b", None]]),
    "held, ignoring a nested array of outcomes": _held(wf_ignore=[["failed"], ["cancelled"]]),
    "held, ignoring an unknown outcome": _held(wf_ignore=["weather", None]),
    "held without a name": _held(wf_name=None),
    "held in a workflow whose id is empty": _held(workflow_id="", wf_deps=[]),
    "held in a workflow with a long id": _held(workflow_id="w" * 2000, wf_deps=[]),
    "own parent": lambda: execute("UPDATE belay_jobs SET parent_id = id WHERE id = %s", insert_job()),
    "missing parent": _row(parent_id=MAX_BIGINT),
    "frozen until infinity": _row(state="paused", ready_at="infinity"),
    "frozen under a lease": _row(state="paused", lease_until="infinity", leased_by="x"),
    "frozen, waiting for nothing": _row(state="paused", await_scope="odd", await_name=None),
    "frozen, waiting in no scope": _row(state="paused", await_scope=None, await_name="go"),
    # scheduled and finished jobs
    "slot at infinity": _row(cron_name="odd-slot", cron_slot="infinity"),
    "slot of a schedule without a name": _row(cron_name="", cron_slot="-infinity"),
    "finished at -infinity": _finished(finished_at="-infinity"),
    "finished at infinity": _finished(finished_at="infinity"),
    "finished without a timestamp": _finished(finished_at=None),
    "finished, inserted at -infinity, with a window": _finished(
        unique_key="k@5", unique_mode="window", inserted_at="-infinity"
    ),
    "finished with an out-of-range window": _finished(unique_key="k@" + "9" * 40, unique_mode="window"),
    "finished with an empty window": _finished(unique_key="k@", unique_mode="window"),
    # steps and events
    "step truncated": _step("fetch", TRUNCATED_ETF, kind="belay_testapp.steps_once"),
    "step that is not UTF-8": _step("fetch", b"\xff", kind="belay_testapp.steps_once"),
    "step without a value": _step("fetch", None, kind="belay_testapp.steps_once"),
    "step with the maximum number": _step("other", b"1", seq=MAX_INT, kind="belay_testapp.steps_once"),
    "sleep with an invalid timestamp": _step("$sleep:nap", b'"soon"', kind="belay_testapp.naps"),
    "sleep of another SDK": _step("$sleep:nap", b"\x83m\x00\x00\x00\x01x", kind="belay_testapp.naps"),
    "spawn that is not a list": _step("$spawn:fan", b"7", kind="belay_testapp.spawns"),
    "spawn with invalid ids": _step("$spawn:fan", b'["x", 1e400]', kind="belay_testapp.spawns"),
    "step costs overflow": lambda: (_plant_cost(MAX_BIGINT), _plant_cost(1)),
    "step costs underflow": lambda: (_plant_cost(-MAX_BIGINT - 1), _plant_cost(-1)),
    "sleep until the maximum timestamp": _step(
        "$sleep:nap", b'"9999-12-31T23:59:59.999999-14:00"', kind="belay_testapp.naps"
    ),
    "sleep until the maximum timestamp in UTC": _step(
        "$sleep:nap", b'"9999-12-31T23:59:59.999999+00:00"', kind="belay_testapp.naps"
    ),
    "sleep until the minimum timestamp": _step(
        "$sleep:nap", b'"0001-01-01T00:00:00+00:00"', kind="belay_testapp.naps"
    ),
    "spawn with out-of-range ids": _step(
        "$spawn:fan", b"[9223372036854775808, -1, true, 1.5]", kind="belay_testapp.spawns"
    ),
    "step of a missing job": _table("INSERT INTO belay_steps (job_id, seq, name) VALUES (-5, 1, 'x')"),
    "event with the maximum number": _event(MAX_INT, None),
    "event with a float overflow": _event(-1, "1e400"),
    # signals and rates
    "signal at -infinity": _signal("odd", "go", "1e400", "-infinity"),
    "signal at infinity": _signal("odd", "go", None, "infinity"),
    "signal without a timestamp": _signal("odd", "go", "1", None),
    "signal with an invalid job id": _signal("job:99999999999999999999", "", DEEP, LONG_AGO),
    "signal with an empty workflow id": _signal("wf:", "$children", "1", LONG_AGO),
    # This uses another bucket, because a full window would correctly throttle the queue.
    "rate window is full": _table("INSERT INTO belay_rate VALUES ('resource:odd', 0, %s)", MAX_INT),
    "rate window below zero": lambda: _rate(int(datetime.now(UTC).timestamp()) // 60 * 60, MIN_INT)(),
    "rate window in the far future": _rate(MAX_BIGINT, 5),
    # queues, schedules and nodes
    "queue options are a list": _queue(QUEUE, "[1]"),
    "queue options are a number": _queue(QUEUE, "1e400"),
    "queue options have wrong types": _queue(
        QUEUE,
        '{"limit": {"min": -1, "max": 1e400}, "global_limit": "many", "rate": [1], "partition": ["x"], "a": {}}',
        "infinity",
    ),
    "queue options are out of range": _queue(
        QUEUE, '{"limit": -5, "global_limit": 0, "rate": {"allowed": -1, "period": 0, "estimate": 1e300}}'
    ),
    "queue without a name": _queue("", "{}", "-infinity"),
    "schedule with an invalid minute": _cron("odd", expression="99 * * * *"),
    "schedule with an unparsable expression": _cron("odd", expression="every now and then"),
    "schedule of February 30": _cron("odd", expression="0 0 30 2 *"),
    "schedule with a long expression": _cron("odd", expression="1," * 5000 + "1 * * * *"),
    "schedule of an unknown kind": _cron("odd", worker="Nobody.Knows"),
    "schedule whose input is a list": _cron("odd", input="[1]"),
    "schedule whose options are a string": _cron("odd", opts='"x"', updated_at="infinity"),
    "schedule whose options are out of range": _cron(
        "odd", opts='{"queue": 5, "priority": 1e400, "max_attempts": -1, "meta": [], "unknown": null}'
    ),
    "schedule without a name": _cron(""),
    "schedule in an unknown time zone": _cron_with_extras("Mars/Olympus", "latest"),
    "schedule with a path as its time zone": _cron_with_extras("../../etc/passwd", None),
    "schedule with an invalid catch_up": _cron_with_extras(None, "maybe"),
    "slot recorded at infinity": _table(
        "INSERT INTO belay_x_cron_slots VALUES ('odd-slot', 'infinity', 'infinity')"
    ),
    "node since -infinity": _table(
        "INSERT INTO belay_x_nodes VALUES ('odd', '', '-infinity', 'infinity', 'infinity', '[1]')"
    ),
    "node with invalid stats": _table(
        "INSERT INTO belay_x_nodes VALUES ('odd2', 'odd2', now(), now(), now(), %s)",
        '{"state": {}, "queues": {"default": 1e300, "other": -1, "x": 99999999999999999999}, "running": "x", '
        '"free": -1, "ran": 1' + "0" * 4000 + ', "stuck": {"a": 1}}',
    ),
    "waiter at infinity": _table("INSERT INTO belay_x_waiters VALUES (-1, 'infinity')"),
}
