"""Ways to send a task."""

import time
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

from celery import chain, chord, uuid
from django.db import transaction
from proj.celery import app
from shop import tasks
from shop.notes import describe, read, until, wait_for

from scenarios.tools import busy_worker, failure, get, outcome, raised, round_trip, scenario, wait_for_state


@scenario
def delay():
    return [outcome(tasks.add.delay(2, y=3)), outcome(tasks.multiply.delay(2, 3))]


@scenario
def delay_with_wrong_arguments():
    return type(raised(tasks.add.delay, 1)).__name__


@scenario
def delay_with_unserializable_argument():
    return type(raised(tasks.echo.delay, object())).__name__


@scenario
def delay_on_commit():
    key = uuid()
    with suppress(KeyError), transaction.atomic():
        tasks.record.delay_on_commit("rolled back", key)
        raise KeyError
    with transaction.atomic():
        returned = tasks.record.delay_on_commit("committed", key)
        time.sleep(0.3)
        before_commit = read(key)
    wait_for(key)
    round_trip()
    return {"returned": returned, "before_commit": before_commit, "after_commit": read(key)}


@scenario(slow=True)
def countdown():
    start = time.time()
    return {"waited": get(tasks.clock.apply_async(countdown=1.5)) >= start + 1.5}


@scenario(slow=True)
def eta():
    due = datetime.now(timezone(timedelta(hours=-5))) + timedelta(seconds=1.5)
    return {"waited": get(tasks.clock.apply_async(eta=due)) >= due.timestamp()}


@scenario
def eta_in_the_past():
    return outcome(tasks.add.apply_async((1, 2), eta=datetime(2020, 1, 1, tzinfo=UTC)))


@scenario(slow=True)
def expires():
    key = uuid()
    expired = tasks.record.apply_async(("expired", key), countdown=1.5, expires=1)
    get(tasks.record.apply_async(("in time", key), expires=datetime.now(UTC) + timedelta(hours=1)))
    return {"result": failure(expired), "ran": read(key)}


@scenario
def queue():
    results = [
        tasks.which_queue.delay(),
        tasks.which_queue.apply_async(queue="mail"),
        tasks.send_mail.delay(),
    ]
    return [get(result) for result in results]


@scenario
def queue_without_worker():
    result = tasks.add.apply_async((1, 2), queue="unattended")
    round_trip()
    return result.state


@scenario
def routes():
    results = [
        tasks.report_sales.delay(),
        app.send_task("shop.tasks.report_sales"),
        tasks.report_sales.apply_async(queue="mail"),
    ]
    return [get(result) for result in results]


@scenario(alone=True)
def priority_order():
    """With a Redis broker URL, 0 is the highest priority and the default."""
    key = uuid()
    with busy_worker() as free_one_slot:
        for name, priority in [("6a", 6), ("9", 9), ("0", 0), ("3", 3), ("default", None), ("6b", 6)]:
            tasks.record.apply_async((name, key), priority=priority)
        free_one_slot()
        return wait_for(key, 6)


@scenario
def headers():
    custom = {"tenant": "acme", "flags": [1, {"beta": True}]}
    return get(tasks.request_fields.apply_async(("headers", "tenant"), headers=custom))


@scenario
def custom_options():
    options = {"owner": UUID(int=1), "tags": ["a", {"due": date(2024, 2, 29)}], "note": None}
    return get(tasks.describe_properties.apply_async(list(options), **options))


@scenario
def task_id():
    result = tasks.request_fields.apply_async(("id",), task_id="order/17: é")
    return [result.id, get(result), get(app.AsyncResult("order/17: é"))]


@scenario
def task_id_reused_after_finishing():
    reused = uuid()
    first = get(tasks.add.apply_async((1, 1), task_id=reused))
    tasks.add.apply_async((2, 2), task_id=reused, link=tasks.record.s(reused))
    return [first, *wait_for(reused)]


@scenario
def task_id_reused_after_failing():
    reused = uuid()
    first = failure(tasks.fail.apply_async(task_id=reused))
    tasks.add.apply_async((2, 2), task_id=reused)
    until(lambda: app.AsyncResult(reused).state == "SUCCESS", "the second result")
    return [first, app.AsyncResult(reused).result]


@scenario
def task_id_reused_while_queued():
    key, reused = uuid(), uuid()
    tasks.record.apply_async(("first", key), task_id=reused, countdown=0.5)
    tasks.record.apply_async(("second", key), task_id=reused, countdown=0.5)
    return sorted(wait_for(key, 2))


@scenario
def link():
    key = uuid()
    result = tasks.add.apply_async((1, 2), link=tasks.record.s(key), link_error=tasks.errback.s(key))
    return {"result": get(result), "linked": wait_for(key), "children": [get(c) for c in result.children]}


@scenario
def link_several():
    key = uuid()
    tasks.add.apply_async((1, 2), link=[tasks.record.s(key), tasks.record.si(10, key)])
    return sorted(wait_for(key, 2))


@scenario
def link_error():
    key = uuid()
    result = tasks.fail.apply_async(link=tasks.record.s(key), link_error=tasks.errback.s(key))
    wait_for(key)
    round_trip()
    return [{**call, "id": call["id"] == result.id} for call in read(key)]


@scenario
def link_error_with_task_id():
    result = tasks.fail.apply_async(link_error=tasks.errback_with_id.s())
    return wait_for(f"{result.id}.errback")


@scenario
def send_task():
    return outcome(app.send_task("billing.total", kwargs={"numbers": [1, 2, 3]}))


@scenario
def send_task_with_wrong_arguments():
    return failure(app.send_task("shop.tasks.add", (1,)))


@scenario
def send_task_with_unknown_name():
    result = app.send_task("shop.tasks.missing")
    wait_for_state(result, "FAILURE")
    return describe(result.result)


@scenario
def task_imported_by_urlconf():
    return outcome(app.send_task("shop.views.confirm_order"))


@scenario
def task_imported_by_system_check():
    return outcome(app.send_task("shop.audits.audit_orders"))


@scenario
def setup_signals_reach_tasks():
    return get(app.send_task("shop.startup.list_signals"))


@scenario
def task_imported_by_imports_option():
    return outcome(app.send_task("shop.exports.export_orders"))


@scenario
def explicit_producer():
    with app.producer_or_acquire() as producer:
        return outcome(tasks.add.apply_async((1, 2), producer=producer))


@contextmanager
def always_eager():
    app.conf.task_always_eager = True
    try:
        yield
    finally:
        app.conf.task_always_eager = False


@scenario(alone=True)
def eager_mode():
    key = uuid()
    with always_eager():
        result = tasks.request_fields.delay("is_eager")
        return {
            "result": [type(result).__name__, result.state, result.result],
            "failure": outcome(tasks.fail.delay()),
            "retry": [get(tasks.retry_twice.delay("done", key)), len(read(key))],
            "chain": get(chain(tasks.add.s(1, 2), tasks.multiply.s(3)).delay()),
            "chord": get(chord([tasks.add.s(1, 2), tasks.add.s(3, 4)], tasks.total.s()).delay()),
        }


@scenario(alone=True)
def apply():
    return outcome(tasks.request_fields.apply(("is_eager",)))


VALUES = {
    "dict_order": {"zebra": 1, "a": {"yy": 1, "x": 2}, "mm": 3},
    "containers": [(1, 2), {1: None}, [], True],
    "datetime": [datetime(2024, 2, 29, 1, 2, 3, 4, UTC), datetime(2024, 2, 29), date(2024, 2, 29)],
    "decimal": Decimal("1.10"),
    "uuid": UUID(int=1),
    "bytes": [b"text", b"\x00\xff"],
    "strings": ["\\u0000", "é\U0001f600"],
    "numbers": [1.0, -0.0, 0.1, 1e300, float("inf"), float("nan"), 2**70],
}


@scenario
def argument_fidelity():
    results = {name: tasks.show.delay(value) for name, value in VALUES.items()}
    return {name: get(result) for name, result in results.items()}


@scenario
def result_fidelity():
    results = {name: tasks.echo.delay(value) for name, value in VALUES.items()}
    return {name: ascii(get(result)) for name, result in results.items()}


@scenario
def keyword_order():
    return get(tasks.show.delay(zebra=1, a=2, mm=3))


@scenario
def nul_character():
    return [get(tasks.show.delay("a\x00b", key="\x00")), get(tasks.echo.delay("a\x00b"))]


@scenario
def lone_surrogate():
    return [get(tasks.show.delay("\ud800")), ascii(get(tasks.echo.delay("\ud800")))]


@scenario
def header_fidelity():
    value = {"zebra": "a\x00b", "a": Decimal("1.10")}
    return ascii(get(tasks.request_fields.apply_async(("extra",), headers={"extra": value}))["extra"])


@scenario
def large_argument():
    try:
        result = tasks.total.delay([1] * 500_000)
    except Exception as error:
        return type(error).__name__
    return get(result)


@scenario
def large_result():
    return len(get(tasks.multiply.delay("x", 2_000_000)))


@scenario
def compression():
    return outcome(tasks.add.apply_async((1, 2), compression="zlib"))
