"""A replay has the data that the first run had on ``self``, in objects and in closures, or the job freezes."""

from __future__ import annotations

import asyncio
import builtins
import gc
import logging
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from types import MappingProxyType, ModuleType, SimpleNamespace

import pytest
from django.contrib.auth.models import Group
from django.core.mail import EmailMessage

from django_belay import step
from django_belay._compat import django_values
from django_belay.engine.durable.arguments.contents import outline
from django_belay.engine.durable.arguments.fingerprints import NOT_DATA, fingerprint
from django_belay.engine.hooks import Hooks
from django_belay.records.step_history import Header
from tests.behaviour import workbench

pytestmark = pytest.mark.merge


@pytest.fixture(autouse=True)
def django_hooks(monkeypatch):
    monkeypatch.setattr(
        workbench, "Services", partial(workbench.Services, hooks=Hooks(django_values=django_values))
    )


def cases(**functions):
    return pytest.mark.parametrize("make", functions.values(), ids=functions)


class Service:
    def __init__(self, **attributes):
        vars(self).update(attributes)

    @cached_property
    def rates(self):
        return [time.monotonic()]

    @cached_property
    def group(self):
        return saved()

    def apply(self, action=id):
        action(self)

    @step
    def call(self, action=id):
        action(self)

    @step(ignore_args=["self"])
    def call_unchecked(self, action=id):
        action(self)

    @step(max_attempts=1)
    async def await_call(self, action):
        await action(self)


class Slotted:
    __slots__ = ("errors",)

    def __init__(self, *errors):
        self.errors = list(errors)

    @step
    def call(self, action=id):
        action(self)


@step
def use(value, action=id):
    action(value)


@step(max_attempts=1)
async def await_use(value, action):
    await action(value)


def reject(holder):
    holder.errors.append("a secret")


def saved(**fields):
    group = Group(pk=1, **fields)
    group._state.adding = False
    return group


def with_pause(make):
    def job(ctx):
        make(ctx)
        ctx.sleep("pause", 1)

    return job


DEFAULTS = {"rate": 1}


def replace_errors(value):
    return lambda holder: setattr(holder, "errors", value)


def closure(ctx):
    bounced = []
    ctx.step("send", lambda: bounced.append("a secret"))


def closure_of_a_helper(ctx):
    bounced = []

    def send(address):
        bounced.append(address)

    ctx.step("send", lambda: send("a secret"))


def closure_of_a_callback(ctx):
    bounced = []
    use("a secret", lambda address: bounced.append(address))


def closure_of_a_local_step(ctx):
    total = 0

    @step
    def add():
        nonlocal total
        total += 1

    add()


def self_in_a_closure(ctx):
    self = Service(errors=[], lock=threading.Lock())
    ctx.step("check", lambda: reject(self))


def instance_in_a_closure(ctx):
    group = saved()
    ctx.step("name", lambda: setattr(group, "name", "a secret"))


@pytest.mark.first_case
@cases(
    on_self=lambda ctx: Service(errors=[], lock=threading.Lock()).call(reject),
    slots=lambda ctx: Slotted().call(reject),
    deleted=lambda ctx: Service(errors=[]).call(lambda self: delattr(self, "errors")),
    plain=lambda ctx: use(Service(errors=[]), reject),
    with_a_logger=lambda ctx: use(Service(errors=[], log=logging.getLogger(), ctx=ctx), reject),
    nested=lambda ctx: use([Service(part=Service(errors=[]))], lambda items: reject(items[0].part)),
    long_list=lambda ctx: Service(errors=[0] * 1000).call(reject),
    replaced_long_list=lambda ctx: Service(errors=[0] * 1000).call(replace_errors(["a secret"] * 1000)),
    replaced_rows=lambda ctx: Service(errors=[{"a": 0}] * 150).call(replace_errors([{"a": 1}] * 150)),
    changed_and_replaced=lambda ctx: Service(errors=[0]).call(
        lambda self: [reject(self), replace_errors([])(self)]
    ),
    replaced_global=lambda ctx: Service(errors=DEFAULTS).call(replace_errors({"rate": 7})),
    replaced_empty_tuple=lambda ctx: Service(errors=()).call(replace_errors(("a secret",))),
    replaced_long_field=lambda ctx: use(
        saved(name=[0] * 1000), lambda group: setattr(group, "name", [1] * 1000)
    ),
    beside_a_long_list=lambda ctx: Service(data={"rows": [0] * 1000, "last": 1}).call(
        lambda self: self.data.update(last=2)
    ),
    bound=lambda ctx: ctx.step("check", partial(Service(errors=[]).apply, reject)),
    builtin=lambda ctx: ctx.step("check", [].append, "a secret"),
    field=lambda ctx: use(saved(), lambda group: setattr(group, "name", "a secret")),
    json_field=lambda ctx: use(saved(name={}), lambda group: group.name.update(a="a secret")),
    instance_on_self=lambda ctx: Service(groups=[saved()]).call(
        lambda self: setattr(self.groups[0], "name", "a secret")
    ),
    closure=closure,
    helper=closure_of_a_helper,
    callback=closure_of_a_callback,
    local_step=closure_of_a_local_step,
    self_in_a_closure=self_in_a_closure,
    instance_in_a_closure=instance_in_a_closure,
)
def test_lost_change_freezes_the_job_and_is_not_stored(driver, make):
    assert driver.deploy(with_pause(make)).run().errors == []
    assert "which a replay does not repeat. Return the new value of" in driver.run_until_frozen()
    assert not any(b"a secret" in one.value for one in driver.store.get_steps(driver.id))


def private_variable(ctx):
    _seen = []
    ctx.step("send", lambda: _seen.append(1))


def variable_that_is_an_argument(ctx):
    problems = []
    ctx.step("check", lambda found: [found.append(1), len(problems)], problems)


def object_that_becomes_a_client(ctx):
    api = Service(url="a")
    ctx.step("call", lambda: setattr(api, "_lock", threading.Lock()))


def email(ctx):
    message = EmailMessage()
    ctx.step("send", lambda: message.to.append("a"))


@cases(
    private=lambda ctx: Service(_errors=[]).call(lambda self: self._errors.append(1)),
    cached=lambda ctx: [(service := Service()).call(lambda self: self.rates), service.call()],
    cached_row=lambda ctx: [(service := Service()).call(lambda self: self.group), service.call()],
    ignored=lambda ctx: Service(errors=[]).call_unchecked(reject),
    client=lambda ctx: use(Service(errors=[], lock=threading.Lock()), reject),
    client_on_self=lambda ctx: Service(api=Service(errors=[], lock=threading.Lock())).call(
        lambda self: reject(self.api)
    ),
    equal_copy=lambda ctx: Service(errors=[0] * 1000).call(replace_errors([0] * 1000)),
    emptied_batch=lambda ctx: Service(errors=[]).call(lambda self: [reject(self), replace_errors([])(self)]),
    private_variable=private_variable,
    repeated=variable_that_is_an_argument,
    connected=object_that_becomes_a_client,
    email=email,
)
def test_cache_or_client_may_change(driver, make):
    driver.deploy(with_pause(make)).finish()


@pytest.mark.parametrize("is_restarted", [False, True])
def test_variable_of_any_module_is_neither_compared_nor_reported(driver, monkeypatch, is_restarted):
    monkeypatch.setitem(sys.modules, "crm", module := ModuleType("crm"))

    def job(ctx):
        if is_restarted or not hasattr(module, "service"):
            module.service = Service(errors=[], started=time.monotonic())
        sys.modules["crm"].service.call(reject)
        ctx.sleep("pause", 1)

    driver.deploy(job).finish()


def test_variable_that_outlives_the_job_is_not_reported(driver):
    calls = []
    driver.deploy(lambda ctx: [ctx.step("call", lambda: calls.append(1)), ctx.sleep("pause", 1)]).run()
    calls.clear()
    driver.finish()


def test_closure_that_a_step_only_reads_takes_no_record(driver):
    def job(ctx):
        rows = [1]
        return ctx.step("read", lambda: rows[0])

    assert (driver.deploy(job).finish(), driver.names) == (1, ["read"])


def test_lost_change_in_a_record_of_2_0_is_reported(driver):
    effects = {"self": {"set": [0, ["errors"], fingerprint([fingerprint([])])]}}
    header = Header(
        call="call#1", position="#1", arguments={"self": fingerprint({})}, argument_effects=effects, version=3
    )
    driver.record({"call#1": header.wrap(None)})
    assert "new value of 'errors'" in driver.deploy(lambda: Service(errors=[]).call()).run_until_frozen()


def test_outline_is_small_and_does_not_depend_on_order():
    cycle = []
    cycle += [cycle, cycle]
    rows = {"a": [{"id": n} for n in range(150)], "b": list(range(90)), "c": cycle, "d": "x" * 10**6}
    assert len(repr(outline(rows))) < 2500
    assert outline(rows) == outline(dict(reversed(rows.items())))


# Comparing self


def run_twice(driver, make):
    for number in (1, 2):
        row = driver.deploy(with_pause(partial(make, number))).run()
    return row


def in_a_pool(number, ctx):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(Service(order=number).call).result()


def reused(number, ctx):
    (invoice := Service(order=0)).call()
    invoice.order = number
    invoice.call()


@pytest.mark.first_case
@cases(
    number=lambda n, ctx: Service(order=n, lock=threading.Lock()).call(),
    instances=lambda n, ctx: Service(order=[Group.from_db("default", ["id", "name"], [n, ""])]).call(),
    nested=lambda n, ctx: Service(order=SimpleNamespace(number=n)).call(),
    slots=lambda n, ctx: Slotted(n).call(),
    in_a_pool=in_a_pool,
    reused=reused,
)
def test_other_data_on_self_freezes_the_job(driver, make):
    row = run_twice(driver, make)
    assert row.state == "paused"
    assert "got different data in 'self." in row.errors[0]["error"]


@cases(
    private=lambda n, ctx: Service(_token=n).call(),
    ignored=lambda n, ctx: Service(token=n).call_unchecked(),
    added=lambda n, ctx: Service(order=1, **{f"option{n}": n}).call(),
    client=lambda n, ctx: Service(api=Service(token=n, lock=threading.Lock())).call(),
    context=lambda n, ctx: Service(ctx=ctx, job=ctx.job).call(),
    logger=lambda n, ctx: Service(api=Service(log=logging.getLogger(f"shop.run{n}"))).call(),
    adapter=lambda n, ctx: Service(log=logging.LoggerAdapter(logging.getLogger(), {"run": n})).call(),
    new_instances=lambda n, ctx: Service(groups=[Group(pk=n)]).call(),
)
def test_self_may_differ_in_what_is_not_its_public_data(driver, make):
    assert run_twice(driver, make).state == "succeeded"


def test_self_that_overlapping_calls_share_is_not_compared(driver):
    async def work(service):
        service.started += 1
        await service.await_call(lambda _: asyncio.sleep(0.01))

    async def job(ctx, number):
        service = Service(started=number)
        await asyncio.gather(work(service), work(service))
        service.started = 0
        await ctx.sleep("pause", 1)

    for number in (1, 2):

        async def deployed(ctx):
            await job(ctx, number)  # noqa: B023

        row = driver.deploy(deployed).run()
    assert row.state == "succeeded"


def test_record_without_the_data_of_self_matches(driver):
    header = Header(call="call#1", position="#1", arguments={"self": fingerprint({})}, version=3)
    driver.record({"call#1": header.wrap(None)})
    driver.deploy(lambda: Service(order=1).call()).finish()
    assert driver.names == ["call#1"]


def test_cached_instance_on_self_is_compared_in_a_job_of_2_0(driver):
    arguments = {"self": fingerprint({"group": saved()})}
    driver.record({"call#1": Header(call="call#1", position="#1", arguments=arguments, version=3).wrap(None)})
    driver.deploy(lambda: Service(group=saved()).call()).finish()


# Read-only mappings

each_mapping = pytest.mark.parametrize(
    "mapping", [MappingProxyType, *([builtins.frozendict] if hasattr(builtins, "frozendict") else [])]
)


@each_mapping
def test_read_only_mapping_counts_as_a_dictionary(driver, mapping):
    assert fingerprint([mapping({"a": mapping({1: 2})})]) == fingerprint([{"a": {1: 2}}])
    row = run_twice(driver, lambda n, ctx: use(mapping({"order": n})))
    assert "different value for 'value'" in row.errors[0]["error"]


@each_mapping
def test_change_inside_a_read_only_mapping_is_repeated(driver, mapping):
    def job(ctx):
        use(data := mapping({"items": []}), lambda data: data["items"].append(1))
        ctx.sleep("pause", 1)
        return data["items"]

    assert driver.deploy(job).finish() == [1]


@each_mapping
def test_job_of_2_0_keeps_its_fingerprints(driver, mapping):
    """They also name the calls of a plain thread, which would otherwise run again."""
    task = f"task-{fingerprint(['use', {'value': NOT_DATA}])[:12]}[1]"
    for path in ("", task):
        name = f"{path}/use#1".lstrip("/")
        header = Header(call=name, position=f"{path}#1", arguments={"value": NOT_DATA}, version=3)
        driver.record({name: header.wrap(None)})

    def job(ctx):
        thread = threading.Thread(target=use, args=[mapping({"a": 1})])
        thread.start()
        thread.join()
        use(mapping({"a": 1}))
        use(mapping({"a": 2}))
        ctx.sleep("pause", 1)

    driver.deploy(job).finish()
    assert [name for name in driver.names if not name.startswith("$")] == ["use#1", f"{task}/use#1", "use#2"]


# Concurrent steps


def fail_first(failures):
    failures.append(None)
    if len(failures) == 1:
        raise ConnectionError


@pytest.mark.parametrize("ending", ["wait", "retry", "retry inside", "wait inside"])
def test_change_of_another_task_is_not_made_twice(driver, ending):
    failures = []

    async def job(ctx):
        state, has_counted = {"pages": 0}, asyncio.Event()

        async def count():
            await asyncio.sleep(0.03)
            state["pages"] += 1
            has_counted.set()

        async def end():
            await has_counted.wait()
            await asyncio.sleep(0.03)
            await ctx.sleep("pause", 1) if ending.startswith("wait") else fail_first(failures)

        await asyncio.gather(
            await_use(state, lambda _: has_counted.wait()), count(), *([end()] if "inside" in ending else [])
        )
        if "inside" not in ending:
            await end()
        return state

    assert "shared with other tasks or threads differs" in driver.deploy(job).run_until_frozen()


@pytest.mark.parametrize("is_plain", [False, True])
def test_change_of_another_thread_is_not_made_twice(driver, is_plain):
    def job(ctx):
        state, has_started, has_counted = {"pages": 0}, threading.Event(), threading.Event()
        fetch = partial(use, state, lambda _: [has_started.set(), has_counted.wait()])

        def work():
            fetch()
            has_started.set()

        with ThreadPoolExecutor(1) as pool:
            thread = threading.Thread(target=work)
            thread.start() if is_plain else pool.submit(work)
            has_started.wait()
            state["pages"] += 1
            has_counted.set()
        if is_plain:
            thread.join()
        ctx.sleep("pause", 1)

    assert "shared with other tasks or threads differs" in driver.deploy(job).run_until_frozen()


@pytest.mark.parametrize("has_semaphore", [False, True])
def test_retried_step_and_the_job_may_add_to_what_concurrent_steps_found(driver, has_semaphore):
    failures = []

    async def job(ctx):
        found, limit = {"a": [], "b": []}, asyncio.Semaphore(2 if has_semaphore else 9)

        async def check(number, problems):
            await asyncio.sleep(0.01 * number)
            if number == 2:
                fail_first(failures)
            problems.append(number)

        async def work(number, key):
            async with limit:
                await await_use(found[key], partial(check, number))

        await asyncio.gather(work(0, "a"), work(1, "b"), work(2, "b"))
        found["a"].append("done")
        await ctx.sleep("pause", 1)
        return found

    assert driver.deploy(job).finish() == {"a": [0, "done"], "b": [1, 2]}


@pytest.mark.first_case
@pytest.mark.parametrize("shape", ["wait", "retry inside", "heartbeat", "job appends too"])
def test_lost_change_of_concurrent_steps_freezes_the_job(driver, shape):
    failures = []

    async def check(number, self):
        await asyncio.sleep(0.01 * number)
        if number and shape == "retry inside":
            fail_first(failures)
        reject(self)

    async def job(ctx):
        importer = Service(errors=[])
        heartbeat = asyncio.create_task(asyncio.sleep(60 if shape == "heartbeat" else 0))
        await asyncio.gather(*(importer.await_call(partial(check, number)) for number in (0, 1)))
        if shape == "job appends too":
            reject(importer)
        if shape == "heartbeat":
            fail_first(failures)
            await ctx.step("publish", pytest.fail)
        await ctx.sleep("pause", 1)
        heartbeat.cancel()

    assert "new value of 'errors'" in driver.deploy(job).run_until_frozen()


@cases(other_items=lambda items: [1] * 1000, other_order=lambda items: items[::-1])
def test_long_list_that_a_concurrent_step_replaces_freezes_the_job(driver, make):
    async def clean(self):
        self.errors = make(self.errors)

    async def job(ctx):
        await asyncio.gather(Service(errors=list(range(1000))).await_call(clean), asyncio.sleep(0.01))
        await ctx.sleep("pause", 1)

    assert "new value of 'errors'" in driver.deploy(job).run_until_frozen()


def test_step_in_a_pool_does_not_get_an_instance_that_has_lost_a_field(driver):
    failures, stored = [], []

    def work():
        use(group := saved(), lambda group: setattr(group, "name", "new"))
        fail_first(failures)
        use(group, stored.append)

    def job():
        with ThreadPoolExecutor(1) as pool:
            pool.submit(work).result()

    assert "new value of 'name'" in driver.deploy(job).run_until_frozen()
    assert stored == []


def test_job_may_change_an_instance_on_self_after_a_new_step_has_started(driver):
    failures = []

    def job():
        importer = Service(task=saved(name="new"))
        has_started, has_changed = threading.Event(), threading.Event()

        def work():
            importer.call(lambda _: [has_started.set(), has_changed.wait()])
            fail_first(failures)
            importer.call(lambda _: has_started.set())

        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(work)
            has_started.wait()
            importer.task.name = "running"
            has_changed.set()
            result.result()

    driver.deploy(job).finish()


def add_to_counter(holder, counter):
    if counter == "attribute":
        holder.count += 1
    else:
        holder.counts["rows"] += 1


@pytest.mark.parametrize("counter", ["attribute", "item"])
@pytest.mark.parametrize("ending", ["step", "return"])
def test_retried_step_does_not_hide_a_lost_change_to_a_counter(driver, ending, counter):
    failures, published = [], []

    def job(ctx):
        importer = Service(count=0, counts={"rows": 0})

        def load(number):
            if number:
                fail_first(failures)
            importer.call(lambda self: add_to_counter(self, counter))

        with ThreadPoolExecutor(1) as pool:
            list(pool.map(load, range(2)))
        if ending == "step":
            ctx.step("publish", published.append, importer.count)

    assert "new value of 'count" in driver.deploy(job).run_until_frozen()
    assert published == []


@pytest.mark.parametrize("hider", ["job", "idle thread"])
def test_lost_change_to_an_attribute_without_a_hash_freezes_before_new_work(driver, hider):
    failures, published = [], []

    def job(ctx):
        importer, is_done = Service(count=0), threading.Event()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(is_done.wait)
            try:
                importer.call(lambda self: add_to_counter(self, "attribute"))
                fail_first(failures)
                importer.count += hider == "job"
                ctx.step("publish", published.append, importer.count)
            finally:
                is_done.set()

    assert "new value of 'count'" in driver.deploy(job).run_until_frozen()
    assert published == []


def test_job_may_count_in_an_attribute_beside_steps_once_it_has_a_hash(driver):
    def job(ctx):
        gallery, has_started, has_counted = Service(count=0), threading.Event(), threading.Event()
        with ThreadPoolExecutor(1) as pool:
            slow = pool.submit(gallery.call, lambda _: [has_started.set(), has_counted.wait()])
            slow.result() if driver.names else has_started.wait()  # A replay is quicker than the job.
            gallery.count += 1
            has_counted.set()
        ctx.sleep("pause", 1)
        return gallery.count

    assert driver.deploy(job).finish() == 1


@cases(
    logger=lambda ctx: Service(count=0, log=logging.getLogger()),
    context=lambda ctx: Service(count=0, ctx=ctx),
)
def test_job_may_count_in_an_object_that_is_not_only_data_without_a_hash(driver, make):
    failures = []

    def job(ctx):
        tally, has_started, has_counted = make(ctx), threading.Event(), threading.Event()
        with ThreadPoolExecutor(1) as pool:
            slow = pool.submit(use, tally, lambda _: [has_started.set(), has_counted.wait()])
            slow.result() if failures else has_started.wait()  # A replay is quicker than the job.
            tally.count += 1
            has_counted.set()
        fail_first(failures)
        return tally.count

    assert driver.deploy(job).finish() == 1


def test_class_that_a_job_defines_is_freed(driver):
    classes = weakref.WeakSet()

    def job():
        class Reader(Service):
            pass

        classes.add(Reader)
        use(Reader(count=0))

    driver.deploy(job).finish()
    gc.collect()
    assert not classes


@pytest.mark.parametrize(("counts_last", "runs"), [(False, 3), (True, 2)])
def test_job_may_count_beside_a_retried_step_and_runs_again_only_if_that_is_unclear(
    driver, counts_last, runs
):
    failures, started = [], []

    def job(ctx):
        started.append(None)
        gallery, has_started, has_counted = Service(counts={"rows": 0}), threading.Event(), threading.Event()

        def resize(number):
            gallery.call(lambda _: [has_started.set(), has_counted.wait()])
            if number:
                has_started.set()  # Both steps were replayed.
            else:
                fail_first(failures)

        with ThreadPoolExecutor(1) as pool:
            results = pool.submit(lambda: [resize(0), resize(1)])
            has_started.wait()
            gallery.counts["rows"] += 1
            has_counted.set()
            results.result()
        gallery.counts["rows"] += counts_last
        use("publish")
        return gallery.counts["rows"]

    assert (driver.deploy(job).finish(), len(started), len(driver.row.errors)) == (1 + counts_last, runs, 1)


@pytest.mark.first_case
@pytest.mark.parametrize("items", [list, set, dict])
@pytest.mark.parametrize("adder", ["job", "retried step"])
def test_other_additions_do_not_hide_a_lost_one_from_a_retry(driver, adder, items):
    failures = []

    def add(number, self):
        self.errors.append({"row": number}) if items is list else self.errors.update({number: "bad"})

    def job(ctx):
        importer = Service(errors=items())

        def check(number):
            if number:
                fail_first(failures)
            importer.call(partial(add, number) if number == 0 or adder != "job" else id)

        with ThreadPoolExecutor(1) as pool:
            list(pool.map(check, range(2)))
        if adder == "job":
            add(2, importer)
        ctx.step("publish", int)

    assert "new value of 'errors'" in driver.deploy(job).run_until_frozen()


@pytest.mark.first_case
@cases(
    keeps=lambda gallery: None,
    removes=lambda gallery: gallery.done.remove(0),
    converts=lambda gallery: setattr(gallery, "done", list(map(str, gallery.done))),
    outgrows=lambda gallery: gallery.done.extend([[0] * 500] * 500),
)
def test_job_may_rework_the_results_that_it_collected_before_a_retry(driver, make):
    failures = []

    async def job(ctx):
        gallery = Service(done=[], last=[], count=0)

        async def resize(number, _):
            await asyncio.sleep(0.02 * number)
            if number == 2:
                fail_first(failures)

        async def work(number):
            await gallery.await_call(partial(resize, number))
            gallery.done.append(number)
            gallery.last, gallery.count = [number], gallery.count + 1

        await asyncio.gather(*map(work, range(3)))
        make(gallery)
        await ctx.sleep("pause", 1)

    driver.deploy(job).finish()


@pytest.mark.parametrize("item", [int, lambda number: (number, *range(120))], ids=["numbers", "long"])
@pytest.mark.parametrize("items", [list, set])
def test_job_may_make_calls_while_it_collects_the_results_of_a_replayed_pool(driver, items, item):
    failures = []

    def job(ctx):
        gallery, has_results = Service(done=items()), threading.Event()
        has_started = threading.Event()
        with ThreadPoolExecutor(3) as pool:
            slow = pool.submit(gallery.call, lambda _: [has_started.set(), has_results.wait()])
            slow.result() if failures else has_started.wait()  # A replay is quicker than the loop.
            for number in range(3):
                use(number)
                getattr(gallery.done, "append" if items is list else "add")(item(number))
            has_results.set()
        fail_first(failures)
        use("publish")

    driver.deploy(job).finish()


def test_job_may_reset_a_counter_that_it_raised_beside_a_replayed_pool(driver):
    failures = []

    def job(ctx):
        gallery, has_results, has_started = Service(unsent=[0]), threading.Event(), threading.Event()
        with ThreadPoolExecutor(1) as pool:
            slow = pool.submit(gallery.call, lambda _: [has_started.set(), has_results.wait()])
            slow.result() if failures else has_started.wait()
            for number in range(3):
                use(number)
                gallery.unsent[0] += 1
            has_results.set()
        gallery.unsent[0] = 0
        fail_first(failures)
        use("publish")

    driver.deploy(job).finish()


class SlowSubmitter(ThreadPoolExecutor):
    """A pool whose calls start before ``submit()`` returns."""

    def _adjust_thread_count(self):
        super()._adjust_thread_count()
        time.sleep(0.03)


@pytest.mark.first_case
@pytest.mark.parametrize("pool_class", [ThreadPoolExecutor, SlowSubmitter])
@pytest.mark.parametrize("fails", [False, True])
def test_job_may_collect_results_on_self_while_its_steps_run(driver, fails, pool_class):
    failures = [] if fails else [None]

    def job(ctx):
        gallery, has_result = Service(done=[]), threading.Event()

        def resize(number):
            if number == 2:
                fail_first(failures)
            gallery.call(lambda _: number and has_result.wait())
            return number

        with pool_class(2) as pool:
            for result in pool.map(resize, range(3)):
                gallery.done.insert(0 if ctx.attempt % 2 else 9, result)  # Threads may finish in any order.
                has_result.set()
        ctx.sleep("pause", 1)
        return sorted(gallery.done)

    assert driver.deploy(job).finish() == [0, 1, 2]


def test_steps_that_change_nothing_or_run_alone_record_no_hash(driver):
    async def append(items):
        items.append(1)

    async def job():
        await asyncio.gather(*(await_use([], lambda _: asyncio.sleep(0)) for _ in "ab"))
        await await_use([], append)
        await await_use([], append)

    driver.deploy(job).finish()
    assert [name for name in driver.names if name.startswith("$")] == []
