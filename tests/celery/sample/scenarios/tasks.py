"""What a task sees and can do while it runs."""

import time
from datetime import UTC, datetime, timedelta

from celery import chain, chord, group, uuid
from proj.celery import app
from shop import tasks
from shop.notes import describe, read, wait_for
from shop.tasks import LIMIT

from scenarios.tools import events, failure, get, kill, outcome, round_trip, scenario, wait_for_state


@scenario
def request_defaults():
    names = [
        "task",
        "retries",
        "is_eager",
        "called_directly",
        "parent_id",
        "group",
        "chord",
        "eta",
        "expires",
    ]
    return get(tasks.request_fields.delay(*names))


@scenario
def request_ids():
    result = tasks.request_fields.delay("id", "root_id", "correlation_id")
    return {name: value == result.id for name, value in get(result).items()}


@scenario
def request_options():
    expires = datetime.now(UTC) + timedelta(hours=1)
    result = tasks.request_fields.apply_async(
        ("args", "kwargs", "eta", "expires", "timelimit", "shadow"),
        {"colour": "red"},
        eta=datetime(2020, 1, 1, tzinfo=UTC),
        expires=expires,
        time_limit=600,
        soft_time_limit=500,
        shadow="alias",
    )
    fields = get(result)
    return {**fields, "expires": datetime.fromisoformat(fields["expires"]) == expires}


@scenario
def task_context():
    return get(tasks.context.apply_async(priority=3))


@scenario
def direct_call_in_a_task():
    return get(tasks.call_directly.delay())


@scenario
def task_sends_a_task():
    parent = tasks.send_child.delay()
    child_id = get(parent)
    fields = get(app.AsyncResult(child_id))
    return {
        **{name: value == parent.id for name, value in fields.items()},
        "children": [child.id == child_id for child in parent.children],
    }


@scenario
def task_waits_for_a_task():
    return failure(tasks.wait_for_child.delay())


@scenario
def task_uses_the_database():
    return outcome(tasks.query.delay())


@scenario
def base_class_overrides_apply_async():
    return get(tasks.which_tenant.delay())


@scenario
def class_based_task():
    return get(tasks.discount.delay(100))


@scenario
def hooks_and_signals_on_success():
    return events(tasks.audited.delay("succeed"))


@scenario
def hooks_and_signals_on_failure():
    return events(tasks.audited.delay("fail"))


@scenario
def hooks_and_signals_on_retry():
    result = tasks.audited.delay("retry")
    return [events(result), events(result, retries=1)]


@scenario
def publish_signals():
    result = tasks.audited.delay("header")
    return {"signals": read(f"{result.id}.published"), "header": get(result)}


@scenario
def publish_signals_on_retry():
    result = tasks.audited.delay("retry")
    return sorted(event[0] for event in wait_for(f"{result.id}.published", 4))


@scenario
def task_received_signal():
    result = tasks.audited.delay("succeed")
    get(result)
    return read(f"{result.id}.received")


@scenario(slow=True)
def task_revoked_signal_on_expiry():
    result = tasks.audited.apply_async(("succeed",), countdown=1.5, expires=1)
    return wait_for(f"{result.id}.revoked")


@scenario
def worker_init_signal():
    return get(tasks.worker_signals.delay())["worker_init"]


@scenario
def worker_process_init_signal():
    return get(tasks.worker_signals.delay())["worker_process_init"]


@scenario(slow=True)
def failure_is_not_retried():
    key = uuid()
    result = outcome(tasks.fail.delay(key=key))
    time.sleep(2)
    return {"result": result, "runs": len(read(key))}


@scenario
def unserializable_result():
    return failure(tasks.return_unserializable.delay())


@scenario(slow=True)
def retry():
    key = uuid()
    result = tasks.retry_twice.delay("done", key, countdown=0.5)
    value, runs = get(result), read(key)
    return {
        "result": value,
        "retries": [run["retries"] for run in runs],
        "same_id": all(run["id"] == result.id for run in runs),
        "waited": runs[-1]["time"] - runs[0]["time"] >= 1,
    }


@scenario
def retry_keeps_arguments_queue_and_headers():
    return get(tasks.retry_with.apply_async((1,), {"a": 2}, queue="mail", headers={"tenant": "acme"}))


@scenario
def retry_with_new_arguments():
    return get(tasks.retry_with.delay(1, a=2, options={"args": [3, 4], "kwargs": {"b": 5}}))


@scenario
def retry_on_another_queue():
    return get(tasks.retry_with.delay(options={"queue": "reports"}))["queue"]


@scenario
def retry_state():
    result = tasks.retry_later.delay()
    wait_for_state(result, "RETRY")
    return {"info": describe(result.info), "ready": result.ready()}


@scenario
def retries_exhausted():
    key = uuid()
    return {"result": failure(tasks.retry_always.delay(key, False)), "retries": read(key)}


@scenario
def retries_exhausted_with_exception():
    key, errors = uuid(), uuid()
    result = outcome(tasks.retry_always.apply_async((key, True), link_error=tasks.errback.s(errors)))
    return {"result": result, "retries": read(key), "errbacks": len(wait_for(errors))}


@scenario(slow=True)
def retry_without_limit():
    return outcome(tasks.retry_many_times.delay(12))


@scenario
def retry_without_raising():
    key = uuid()
    tasks.retry_without_raising.delay(key)
    return sorted(wait_for(key, 2))


def autoretry(**arguments):
    key = uuid()
    return {"result": outcome(tasks.autoretry.delay(key, **arguments)), "retries": read(key)}


@scenario
def autoretry_for():
    return autoretry(failures=2)


@scenario
def autoretry_exhausted():
    return autoretry(failures=3)


@scenario
def autoretry_for_another_exception():
    return autoretry(failures=1, listed=False)


@scenario(slow=True)
def autoretry_backoff():
    start = time.time()
    return {"waited": get(tasks.autoretry_with_backoff.delay()) >= start + 1}


@scenario
def ignore():
    key = uuid()
    result = tasks.audited.apply_async(("ignore",), link=tasks.record.s(key), link_error=tasks.errback.s(key))
    last_events = events(result)[3:]
    round_trip()
    return {"events": last_events, "state": result.state, "callbacks": read(key)}


@scenario
def reject():
    """The state is not observed: it is PENDING in Celery 5.6 and FAILURE in 5.7."""
    result = tasks.audited.delay("reject")
    events(result)
    round_trip()
    recorded = events(result)
    return {"runs": recorded.count(["__call__"]), "rejected": ["task_postrun", "REJECTED"] in recorded}


@scenario
def reject_and_requeue():
    return outcome(tasks.requeue_once.delay(uuid()))


@scenario
def replace():
    return outcome(tasks.replace_with.delay(tasks.add.s(1, 2)))


@scenario
def replace_keeps_the_id():
    result = tasks.replace_with.delay(tasks.request_fields.s("id"))
    return get(result)["id"] == result.id


@scenario
def replace_with_failing_task():
    return outcome(tasks.replace_with.delay(tasks.fail.s()))


@scenario
def replace_with_canvas():
    replacements = [
        chain(tasks.add.s(1, 2), tasks.multiply.s(3)),
        group(tasks.add.s(1, 2), tasks.add.s(3, 4)),
        chord([tasks.add.s(1, 2), tasks.add.s(3, 4)], tasks.total.s()),
    ]
    return [get(result) for result in [tasks.replace_with.delay(canvas) for canvas in replacements]]


def timed(observe, signature, limit=LIMIT):
    start = time.monotonic()
    return {"result": observe(signature.delay()), "waited": time.monotonic() - start >= limit}


@scenario(slow=True)
def soft_time_limit():
    return timed(outcome, tasks.soft_limited.s())


@scenario(slow=True)
def soft_time_limit_in_a_system_call():
    return timed(outcome, tasks.soft_limited_sleep.s())


@scenario(slow=True)
def soft_time_limit_per_call():
    return timed(failure, tasks.unlimited.s().set(soft_time_limit=LIMIT))


@scenario(slow=True)
def soft_time_limit_raised_per_call():
    return outcome(tasks.outlast_default_limit.apply_async(soft_time_limit=600))


@scenario(slow=True)
def hard_time_limit():
    return timed(outcome, tasks.hard_limited.s())


@scenario(slow=True)
def hard_time_limit_per_call():
    key = uuid()
    observed = timed(failure, tasks.unlimited.s().set(time_limit=LIMIT).on_error(tasks.errback.s(key)))
    return {**observed, "errback": wait_for(key)[0]["exception"]}


@scenario(slow=True)
def hard_time_limit_after_soft():
    key = uuid()
    return {**timed(failure, tasks.ignore_soft_limit.s(key), LIMIT * 2), "soft": read(key)}


def crash(task):
    key = uuid()
    result = task.delay(key)
    kill(key)
    return {"result": failure(result), "runs": len(read(key))}


@scenario(slow=True)
def killed_process():
    return crash(tasks.crash)


@scenario(slow=True)
def killed_process_with_acks_late():
    return crash(tasks.crash_with_acks_late)


@scenario(slow=True)
def killed_process_with_reject_on_worker_lost():
    return crash(tasks.crash_and_requeue)


@scenario(slow=True)
def killed_process_reports_failure():
    key = uuid()
    result = tasks.audited.apply_async(("crash",), link_error=tasks.errback.s(key))
    kill(f"{result.id}.started")
    return {
        "errback": wait_for(key)[0]["exception"].partition("(")[0],
        "task_failure": wait_for(f"{result.id}.failed")[0],
    }


@scenario(slow=True)
def rate_limit():
    """At two tasks per second, the fourth starts at least 1.5 s after the first."""
    start = time.time()
    times = [get(result) for result in [tasks.limited_clock.delay() for _ in range(4)]]
    return {"waited": max(times) - start >= 1.4}
