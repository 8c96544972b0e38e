import os
import signal
import time

from celery import Task, current_task, shared_task
from celery import signature as load_signature
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from django.db import connection
from proj.celery import app

from shop import receivers, startup  # noqa: F401 - startup registers its hooks
from shop.notes import TIMEOUT, audit, describe, note, read, wait_for

#: The time limit of the tasks that exceed it, in seconds.
LIMIT = 2


class OutOfStock(Exception):
    pass


def run_forever():
    """Outlast every deadline of the scenarios, without blocking in a single system call."""
    for _ in range(int(TIMEOUT * 40)):
        time.sleep(0.05)


def queue_of(task):
    return task.request.delivery_info["routing_key"]


# Calls


@app.task
def add(x, y):
    return x + y


@shared_task
def multiply(x, y):
    return x * y


@app.task(name="billing.total")
def total(numbers):
    return sum(numbers)


@app.task
def echo(value):
    return value


@app.task
def show(*args, **kwargs):
    return ascii([args, kwargs])


@app.task
def record(value, key):
    note(key, value)
    return value


@app.task
def clock():
    return time.time()


@app.task(rate_limit="2/s")
def limited_clock():
    return time.time()


@app.task(bind=True)
def which_queue(self):
    return queue_of(self)


@app.task(bind=True)
def report_sales(self):
    return queue_of(self)


@app.task(bind=True, queue="mail")
def send_mail(self):
    return queue_of(self)


@app.task(bind=True)
def request_fields(self, *names, **_):
    return {name: getattr(self.request, name) for name in names}


@app.task(bind=True)
def describe_properties(self, *names):
    return repr([self.request.properties.get(name, "missing") for name in names])


@app.task(bind=True)
def context(self):
    return {
        "current_task": current_task.name,
        "has_hostname": bool(self.request.hostname),
        "priority": self.request.delivery_info["priority"],
        "in_transaction": connection.in_atomic_block,
    }


@app.task
def call_directly():
    return request_fields("called_directly", "id")


@app.task
def send_child():
    return request_fields.delay("parent_id", "root_id").id


@app.task
def wait_for_child():
    return add.delay(1, 1).get(timeout=TIMEOUT)


@app.task
def query():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 6 * 7")
        return cursor.fetchone()[0]


@app.task(acks_late=True)
def occupy_slot(key, number):
    """Block until released. With ``acks_late``, a Celery worker does not prefetch another task meanwhile."""
    note(key, number)
    wait_for(f"{key}.{number}")


# Failures and retries


@app.task
def fail(*_, key=None):
    if key:
        note(key)
    raise OutOfStock("sku-1", 3)


@app.task
def return_unserializable():
    return object()


@app.task
def errback(request, exc, traceback, key):
    note(key, {"id": request.id, "exception": describe(exc)})


@app.task
def errback_with_id(task_id):
    note(f"{task_id}.errback", app.AsyncResult(task_id).state)


@app.task(bind=True)
def retry_twice(self, value, key, countdown=0):
    note(key, {"id": self.request.id, "retries": self.request.retries, "time": time.time()})
    if self.request.retries < 2:
        raise self.retry(countdown=countdown)
    return value


@app.task(bind=True)
def retry_with(self, *args, options=None, **kwargs):
    if not self.request.retries:
        raise self.retry(**{"countdown": 0, **(options or {})})
    tenant = (self.request.headers or {}).get("tenant")
    return {"args": args, "kwargs": kwargs, "queue": queue_of(self), "tenant": tenant}


@app.task(bind=True, max_retries=2, default_retry_delay=0)
def retry_always(self, key, with_exception):
    note(key, self.request.retries)
    raise self.retry(exc=OutOfStock("sku-2") if with_exception else None)


@app.task(bind=True, max_retries=None)
def retry_many_times(self, times):
    if self.request.retries < times:
        raise self.retry(countdown=0)
    return self.request.retries


@app.task(bind=True)
def retry_later(self):
    raise self.retry(exc=OutOfStock("sku-3"), countdown=3600)


@app.task(bind=True)
def retry_without_raising(self, key):
    if not self.request.retries:
        self.retry(countdown=0, throw=False)
    note(key, self.request.retries)


@app.task(bind=True, autoretry_for=(OutOfStock,), max_retries=2, default_retry_delay=0)
def autoretry(self, key, failures, listed=True):
    note(key, self.request.retries)
    if self.request.retries < failures:
        raise OutOfStock("sku-4") if listed else KeyError("sku-4")
    return "in stock"


@app.task(bind=True, autoretry_for=(OutOfStock,), retry_backoff=1, retry_jitter=False)
def autoretry_with_backoff(self):
    if not self.request.retries:
        raise OutOfStock
    return time.time()


@app.task(bind=True, acks_late=True)
def requeue_once(self, key):
    note(key, bool(self.request.delivery_info["redelivered"]))
    if len(read(key)) == 1:
        raise Reject("busy", requeue=True)
    return {"redelivered": read(key)}


@app.task(bind=True)
def replace_with(self, *args):
    raise self.replace(load_signature(args[-1]).clone(args[:-1]))


# Time limits and crashes


def catch_soft_limit(function):
    try:
        function()
    except SoftTimeLimitExceeded:
        return "cleaned up"
    return "not interrupted"


@app.task(soft_time_limit=LIMIT)
def soft_limited():
    return catch_soft_limit(run_forever)


@app.task(soft_time_limit=LIMIT)
def soft_limited_sleep():
    return catch_soft_limit(lambda: time.sleep(TIMEOUT * 2))


@app.task(time_limit=LIMIT)
def hard_limited():
    run_forever()


@app.task(soft_time_limit=LIMIT, time_limit=LIMIT * 2)
def ignore_soft_limit(key):
    note(key, catch_soft_limit(run_forever))
    run_forever()


@app.task(soft_time_limit=LIMIT)
def outlast_default_limit():
    time.sleep(LIMIT + 0.5)
    return "finished"


@app.task
def unlimited():
    run_forever()


def crash_once(key):
    note(key)
    if len(read(key)) == 1:
        wait_for(f"{key}.kill")
        os.kill(os.getpid(), signal.SIGKILL)
    return "ran again"


@app.task
def crash(key):
    return crash_once(key)


@app.task(acks_late=True)
def crash_with_acks_late(key):
    return crash_once(key)


@app.task(acks_late=True, reject_on_worker_lost=True)
def crash_and_requeue(key):
    return crash_once(key)


# Base classes and signals


class AuditedTask(Task):
    currency = "EUR"

    def __call__(self, *args, **kwargs):
        audit(self.request, ["__call__"])
        return self.run(*args, **kwargs)

    def before_start(self, task_id, args, kwargs):
        audit(self.request, ["before_start", args])

    def on_success(self, retval, task_id, args, kwargs):
        audit(self.request, ["on_success", retval])

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        audit(self.request, ["on_retry", describe(exc)])

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        audit(self.request, ["on_failure", describe(exc)])

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        audit(self.request, ["after_return", status])


@app.task(bind=True, base=AuditedTask)
def audited(self, action):
    if action == "fail":
        raise OutOfStock("sku-5")
    if action == "retry" and not self.request.retries:
        raise self.retry(exc=OutOfStock("sku-5"), countdown=0)
    if action == "ignore":
        raise Ignore
    if action == "reject":
        raise Reject("unwanted", requeue=False)
    if action == "header":
        return self.request.trace
    if action == "block":
        note(f"{self.request.id}.started")
        run_forever()
    if action == "crash":
        crash_once(f"{self.request.id}.started")
    return self.currency


class TenantTask(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async(args, {**(kwargs or {}), "tenant": "acme"}, **options)


@app.task(base=TenantTask)
def which_tenant(tenant):
    return tenant


class Discount(Task):
    name = "shop.discount"

    def run(self, price):
        return price - 10


discount = app.register_task(Discount())


@app.task
def worker_signals():
    return {
        "worker_init": "worker_init" in receivers.PIDS,
        "worker_process_init": receivers.PIDS.get("worker_process_init") == os.getpid(),
    }


# Results


@app.task
def gated(value, key):
    note(f"{key}.started")
    wait_for(key)
    return value


@app.task(track_started=True)
def tracked(value, key):
    return gated(value, key)


@app.task(bind=True)
def progress(self, value, key):
    self.update_state(state="PROGRESS", meta={"done": 1, "total": 2})
    return gated(value, key)


@app.task(bind=True)
def audited_custom_state(self):
    self.update_state(state="ARCHIVED", meta={"shelf": 7})
    raise Ignore


@app.task(ignore_result=True)
def audited_without_result():
    return "discarded"


@shared_task(bind=True)
def periodic(self, name, value=None):
    request = self.request
    note(f"periodic.{name}", [value, request.delivery_info["routing_key"], request.get("tenant")])
