"""AsyncResult, GroupResult and revocation."""

import time
from datetime import datetime

from celery import group, uuid
from celery.result import result_from_tuple
from proj.celery import app
from shop import tasks
from shop.notes import TIMEOUT, describe, note, read, wait_for

from scenarios.tools import (
    busy_worker,
    events,
    failure,
    get,
    outcome,
    raised,
    round_trip,
    scenario,
    wait_for_state,
)


def status(result):
    return [result.state, result.ready(), result.successful(), result.failed(), describe(result.result)]


@scenario
def result_of_unknown_id():
    return status(app.AsyncResult(uuid()))


@scenario
def result_of_success():
    result = app.AsyncResult(tasks.add.delay(1, 2).id)
    get(result)
    return {
        "status": status(result),
        "traceback": result.traceback,
        "has_date_done": isinstance(result.date_done, datetime),
    }


@scenario
def result_of_none():
    return outcome(tasks.echo.delay(None))


@scenario
def result_of_failure():
    result = tasks.fail.delay()
    error = raised(get, result)
    return {
        "status": status(result),
        "raises_own_class": type(error) is tasks.OutOfStock,
        "traceback_has_source": 'raise OutOfStock("sku-1", 3)' in result.traceback,
        "traceback_ends": result.traceback.splitlines()[-1],
    }


@scenario
def get_times_out():
    error = raised(tasks.add.apply_async((1, 2), countdown=3600).get, timeout=0.2)
    return f"{type(error).__module__}.{type(error).__name__}"


@scenario
def forget():
    result = tasks.add.delay(1, 2)
    get(result)
    result.forget()
    return status(app.AsyncResult(result.id))


def while_running(task, observe):
    key = uuid()
    result = task.delay("done", key)
    try:
        wait_for(f"{key}.started")
        running = observe(result)
    finally:
        note(key)
    return [running, outcome(result)]


@scenario
def state_while_running():
    return while_running(tasks.gated, lambda result: result.state)


@scenario
def track_started():
    return while_running(tasks.tracked, lambda result: [result.state, sorted(result.info)])


@scenario
def update_state():
    return while_running(tasks.progress, lambda result: [result.state, result.info])


@scenario
def update_state_then_ignore():
    result = tasks.audited_custom_state.delay()
    events(result)
    round_trip()
    return [result.state, result.info]


@scenario
def store_result_without_a_task():
    task_id = uuid()
    app.backend.store_result(task_id, {"rows": 3}, "SUCCESS")
    return outcome(app.AsyncResult(task_id))


def stored(result):
    events(result)
    round_trip()
    return {"get": get(result), "state": app.AsyncResult(result.id).state}


@scenario
def ignore_result():
    return stored(tasks.audited_without_result.delay())


@scenario
def ignore_result_per_call():
    return stored(tasks.audited.apply_async(("succeed",), ignore_result=True))


@scenario(alone=True)
def revoke_before_start():
    key = uuid()
    with busy_worker() as free_one_slot:
        result = tasks.record.delay("revoked", key)
        result.revoke()
        wait_for_state(result, "REVOKED")
        free_one_slot()
        get(tasks.record.delay("next", key))
    return {"result": failure(result), "ran": read(key)}


@scenario(slow=True)
def revoke_with_eta():
    key = uuid()
    result = tasks.record.apply_async(("revoked", key), countdown=3600)
    app.control.revoke(result.id)
    return {"result": failure(result), "ran": read(key)}


@scenario(slow=True)
def revoke_before_sending():
    key, task_id = uuid(), uuid()
    app.control.revoke(task_id)
    wait_for_state(app.AsyncResult(task_id), "REVOKED")
    tasks.record.apply_async(("revoked", key), task_id=task_id)
    time.sleep(1)
    round_trip()
    return {"state": app.AsyncResult(task_id).state, "ran": read(key)}


@scenario(slow=True)
def revoke_does_not_stop_a_running_task():
    key = uuid()
    tasks.gated.apply_async(("finished", key), task_id=key, link=tasks.record.s(f"{key}.linked"))
    wait_for(f"{key}.started")
    app.control.revoke(key)
    time.sleep(1)
    note(key)
    return wait_for(f"{key}.linked")


@scenario(slow=True)
def revoke_and_terminate():
    result = tasks.audited.delay("block")
    wait_for(f"{result.id}.started")
    result.revoke(terminate=True)
    return {"result": failure(result), "task_revoked": wait_for(f"{result.id}.revoked")[0]}


@scenario
def revoke_group():
    result = group(tasks.add.s(n, n).set(countdown=3600) for n in range(2)).delay()
    result.revoke()
    return [failure(member) for member in result.results]


@scenario
def group_result_save_and_restore():
    result = group(tasks.add.s(n, n) for n in range(3)).delay()
    result.save()
    get(result)  # The Redis backend notifies only one object per task ID.
    restored = app.GroupResult.restore(result.id)
    values = restored.join(timeout=TIMEOUT)
    result.delete()
    return {
        "same_id": restored.id == result.id,
        "values": values,
        "deleted": app.GroupResult.restore(result.id),
    }


@scenario
def result_as_tuple():
    result = (tasks.add.s(1, 2) | tasks.multiply.s(3)).delay()
    restored = result_from_tuple(result.as_tuple(), app)
    return [get(restored), get(restored.parent)]


@scenario(alone=True)
def inspect_workers():
    inspect = app.control.inspect(timeout=60, limit=1)
    [(name, pong)] = inspect.ping().items()
    later = tasks.add.apply_async((1, 2), countdown=3600)
    with busy_worker():
        active, reserved = inspect.active()[name], inspect.reserved()[name]
        queried = inspect.query_task(active[0]["id"], "unknown")[name]
    [entry] = [entry for entry in inspect.scheduled()[name] if entry["request"]["id"] == later.id]
    [revoked] = app.control.revoke(later.id, reply=True, timeout=60, limit=1)
    return {
        "ping": [pong, app.control.ping([name], timeout=60) == [{name: pong}]],
        "active": [len(active), active[0]["name"], sorted(active[0])],
        "reserved": reserved,
        "query_task": queried == {active[0]["id"]: ["active", active[0]]},
        "scheduled": [sorted(entry), entry["request"]["args"]],
        "registered": "shop.tasks.add" in inspect.registered()[name],
        "queues": sorted(queue["name"] for queue in inspect.active_queues()[name]),
        "slots": inspect.stats()[name]["pool"]["max-concurrency"],
        "revoke": revoked[name]["ok"].replace(later.id, "ID"),
    }
