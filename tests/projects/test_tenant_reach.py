"""django-tenants: a tenant reaches only its own jobs, through every way to reach one."""

import json

import pytest

from tests.projects import tenant_site
from tests.projects.project import both_storages

JOBS = """
    import io, json
    from asgiref.sync import async_to_sync
    from django.core.management import CommandError, call_command
    from django.http import Http404
    from django.test import RequestFactory
    from django_belay import Batch, Debounce, JobHandle, Shared, approvals, batches, bulk, failures, streams, workflows
    from django_belay.contrib import sse
    from django_belay.exceptions import *
    from django_belay.inspection.waiting import wait_for_index
    from django_belay.testing import drain
    from django_tenants.utils import schema_context

    @job(max_attempts=1)
    def refund(ctx, order: int = 1):
        ctx.step("read", lambda: "secret")
        ctx.emit("secret"), ctx.publish("secret")
        approvals.request("secret")

    @job(max_attempts=1)
    def broken():
        raise ValueError("secret")

    @job(max_attempts=1)
    def ship(ctx, scope: str, how: str = "once"):
        wait = lambda **options: ctx.wait_signal("paid", scope=scope, **options)
        seen = [ctx.first(paid=wait, other=lambda: ctx.wait_signal("other"))[1] if how == "race" else wait()]
        if how == "newer":
            seen.append(wait(newer=True))
        if how == "clear":
            seen += [ctx.clear_signal("paid", scope=scope), wait()]
        return seen

    @job(unique=Shared(True, across="schemas"))
    def fetch_rates(): ...

    @job(serial=Shared("ledger", across="schemas"))
    def post(): ...

    def at(schema, function, *args, **kwargs):
        with schema_context(schema):
            return function(*args, **kwargs)

    def command(*args):
        wait_for_index()
        call_command(*map(str, args), stdout=(out := io.StringIO()), stderr=io.StringIO())
        return out.getvalue()

    def attempt(code, **names):
        try:
            return repr(eval(code, globals() | names))
        except (BelayError, CommandError, Http404) as error:
            return f"{type(error).__name__}: {error}"

    def sync(function):
        async def call():
            return await function()
        return async_to_sync(call)()

    def view(function, pk):
        return b"".join(function(RequestFactory().get("/"), pk, permission=lambda *_: True))

    def committed(function):
        with transaction.atomic():
            return function()
"""

# The reads come first, because the other calls change the job.
BY_ID = """
client.get(pk)
client.get_row(pk)
client.find(pk)
client.find(key)
client.get_steps(pk)
client.get_events(pk)
client.signals(pk)
client.signals(f"job:{pk}")
client.list_jobs(ids=[pk])
client.await_result(pk, timeout=0)
client.replay(pk)
sync(lambda: client.aget(pk))
sync(lambda: client.aawait_result(pk, timeout=0))
sync(lambda: anext(streams.astream_events(pk)))
sync(lambda: approvals.apending(pk))
handle.refresh()
handle.steps()
handle.events()
handle.published()
handle.signals()
handle.typed_result(0)
next(streams.stream_events(pk))
next(streams.pages(handle))
view(sse.job_status, pk)
view(sse.event_stream, pk)
approvals.pending(pk)
bulk.count(bulk.where(ids=[pk]))
command("belay_jobs", "show", pk)
command("belay_jobs", "cancel", pk, "--dry-run")
command("belay_jobs", "fork", pk, "--dry-run")
command("belay_replay", pk)
command("belay_signal", "list", pk)
client.clear_signal(pk, "kept")
client.clear_signal(f"job:{pk}", "kept too")
client.signal(pk, "go")
client.signal(f"job:{pk}", "go")
committed(lambda: client.signal(pk, "go"))
client.steer(pk, "left")
client.send(pk, "hello").duplicate
client.send(key, "hello").duplicate
handle.send("hello").duplicate
sync(lambda: handle.asignal("go"))
command("belay_signal", "send", pk, "go")
command("belay_signal", "message", pk)
command("belay_steer", pk, "1")
approvals.approve(pk, by="ann")
approvals.reject(pk, by="ann", request_id="approval#1")
command("belay_approvals", "approve", pk, "--by=ann")
client.accept_divergence(pk)
client.reschedule(pk, "1d")
client.move(pk, priority=1)
client.freeze(pk)
client.unfreeze(pk)
client.fork(pk)
handle.fork(replace=True)
committed(lambda: client.cancel(pk))
sync(lambda: client.acancel(pk))
handle.cancel()
bulk.cancel(bulk.where(ids=[pk]))
client.retry(pk)
client.dismiss(pk)
client.erase_payload(pk)
command("belay_jobs", "cancel", pk, "--no-input")
"""
BY_WORKFLOW = """
workflows.get(name)
batches.get(name)
sync(lambda: workflows.aget(name))
handle.status()
handle.progress()
handle.results()
handle.jobs()
handle.job("only")
handle.wait(0)
sync(lambda: handle.await_end(0))
client.signals(handle.scope)
client.clear_signal(handle.scope, "kept")
handle.signal("go")
handle.retry_failed()
handle.cancel()
"""
BY_FILTER = """
client.list_jobs()
client.list_jobs(kind="shop.refund")
client.list_jobs(tags={"order": 1})
sync(lambda: client.alist_jobs(states=["awaiting"]))
approvals.pending()
failures.group_failures().groups
bulk.count(FILTER)
command("belay_jobs", "list")
command("belay_jobs", "list", "--search=secret")
command("belay_approvals", "list")
command("belay_replay", "--unfinished")
command("belay_jobs", "cancel", "--kind=shop.refund", "--dry-run")
bulk.freeze(FILTER)
sync(lambda: bulk.acancel(FILTER))
bulk.retry(bulk.where(states=["failed"]))
"""
CELERY_APP = """
    from celery import Celery

    app = Celery("shop")

    @app.task
    def add(a, b):
        return a + b
"""


def run(project, code, **belay):
    tenant_site.create(project, JOBS, **belay)
    return json.loads(project.python(code).splitlines()[-1])


def check_table(results, lines):
    """Check that each call finds nothing for a stranger, as if nothing were there, and something for the others."""
    for code in lines.strip().splitlines():
        missing, foreign, *reachable = (one[code] for one in results)
        assert foreign == missing, code
        assert missing not in reachable, code


@both_storages
def test_another_tenants_job_is_not_found_by_id(project):
    results = run(
        project,
        f"""
        def start(schema, key):
            handle = at(schema, refund.using(unique=key).enqueue)
            handle.signal("kept"), handle.signal("kept too")
            drain()
            return handle.id, handle.job.unique_key

        def call_all(pk, key):
            with schema_context("north"):
                handle = JobHandle(pk, state="ready")
                return {{
                    code: attempt(code, pk=pk, key=key, handle=handle).replace(key, "KEY").replace(str(pk), "ID")
                    for code in {BY_ID!r}.strip().splitlines()
                }}

        foreign = start("south", "order")
        before = client.get_row(foreign[0]), client.signals(foreign[0])
        results = [call_all(2**52, "$for:none"), call_all(*foreign), call_all(*start("north", "order"))]
        assert before == (client.get_row(foreign[0]), client.signals(foreign[0]))
        print(json.dumps(results))
        """,
    )
    check_table(results, BY_ID)


@both_storages
def test_another_tenants_workflow_is_not_found(project):
    results = run(
        project,
        f"""
        def call_all(name, *schemas):
            flow = workflows.Workflow(id=name)
            for member, schema in zip(["only", "other"], schemas):
                at(schema, flow.add, member, refund)
            if schemas:
                flow.enqueue().signal("kept")
            with schema_context("north"):
                handle = batches.BatchHandle(name)
                lines = {BY_WORKFLOW!r}.strip().splitlines()
                return {{code: attempt(code, name=name, handle=handle).replace(name, "ID") for code in lines}}

        results = [call_all("wf-0"), call_all("wf-1", "south"), call_all("wf-2", "north"), call_all("wf-3", "public")]
        assert call_all("wf-4", "north", "south") == results[0]
        assert workflows.get("wf-1").status().states == {{"only": "ready"}}
        print(json.dumps(results))
        """,
    )
    check_table(results, BY_WORKFLOW)


@both_storages
def test_filters_select_only_the_tenants_jobs(project):
    results = run(
        project,
        f"""
        FILTER = bulk.where(kind="shop.refund")

        def call_all(*schemas):
            for schema in schemas:
                at(schema, refund.enqueue), at(schema, broken.enqueue)
            drain(), wait_for_index()
            with schema_context("north"):
                return {{code: attempt(code, FILTER=FILTER) for code in {BY_FILTER!r}.strip().splitlines()}}

        results = [call_all(), call_all("south", "public"), call_all("north")]
        assert bulk.count(FILTER) == 3 and bulk.count(bulk.where(states=["awaiting", "failed"])) == 4
        erase = 'command("belay_jobs", "erase", "--tag=order=1", "--tag=$schema=south")'
        assert "only in the public schema" in at("north", attempt, erase)
        assert "is reserved" in at("north", attempt, 'client.signals("$inbox")')
        print(json.dumps(results))
        """,
        TAGS=["order"],
    )
    check_table(results, BY_FILTER)


@both_storages
def test_public_and_shared_jobs_stay_in_reach(project):
    tenant_site.create(project, JOBS)
    project.python("""
        from dataclasses import replace
        from django_belay._api import reach

        def enqueue(function, **options):
            return at("south", function.using(**options).enqueue).refresh()

        shared = Shared("key", across="schemas")
        declared = [enqueue(fetch_rates), enqueue(post), enqueue(refund, unique=shared), refund.enqueue()]
        chosen = [enqueue(refund, serial=shared), enqueue(refund, debounce=Debounce(60, key=shared))]
        private = [
            enqueue(fetch_rates, unique="own"), enqueue(post, serial=None), enqueue(refund, unique=True),
            enqueue(refund, unique=Shared("kinds", across="kinds")), enqueue(refund, meta=declared[0].job.meta),
        ]
        with schema_context("north"):
            assert fetch_rates.enqueue().refresh() == declared[0]
            assert all(client.find(one.id) for one in declared + chosen)
            assert not any(client.find(one.id) for one in private)
            assert client.list_jobs() == []
            assert set(client.list_jobs(ids=[one.id for one in declared + private])) == set(declared)

        def as_stored_by_2_0(job):
            return replace(job, meta={key: one for key, one in job.meta.items() if key != "$all_schemas"})

        rows = [as_stored_by_2_0(one.job) for one in declared + private]
        assert [at("north", reach.allows, row) for row in rows] == [True] * 4 + [False] * 5
    """)


@both_storages
def test_tenant_cannot_cancel_a_tree_with_another_tenants_job(project):
    jobs = """
    @job
    def refund_all(ctx, schemas: list[str]):
        for schema in schemas:
            at(schema, ctx.spawn, schema, refund)
        ctx.wait_signal("never")
    """
    tenant_site.create(project, JOBS + jobs)
    project.python("""
        pk, own = refund_all.enqueue(["north", "south"]).id, refund_all.enqueue(["north", "public"]).id
        drain()
        with schema_context("north"):
            for code in (
                "client.cancel(pk, tree=True)",
                "committed(lambda: client.cancel(pk, tree=True))",
                "bulk.cancel(bulk.where(ids=[pk]), tree=True)",
                "command('belay_jobs', 'cancel', pk, '--tree', '--no-input')",
            ):
                attempt(code, pk=pk)
                assert at("public", bulk.count, bulk.where(states=["awaiting"])) == 6, code
            assert "only in the public schema" in attempt("client.cancel(pk, tree=True)", pk=pk)
            assert client.cancel(own, tree=True)
        assert bulk.count(bulk.where(states=["awaiting"])) == 3
    """)


@both_storages
def test_tenant_reaches_what_its_transaction_has_enqueued(project):
    tenant_site.create(project, JOBS)
    project.python("""
        with schema_context("south"), transaction.atomic(), schema_context("north"):  # The commit is in south.
            handle, flow = refund.enqueue(), workflows.Workflow()
            handle.signal("go"), handle.send("hello"), handle.cancel()
            flow.add("only", refund)
            members = flow.enqueue()
            members.signal("go"), members.cancel()
        assert (handle.refresh().state, members.status().counts) == ("cancelled", {"cancelled": 1})
        assert [one.name for one in handle.signals() + client.signals(members.scope)] == ["go", "go"]
    """)


IN_JOBS = """
    from concurrent.futures import ThreadPoolExecutor
    from django.core.exceptions import SynchronousOnlyOperation

    @job(max_attempts=1)
    def look(pk: int):
        with ThreadPoolExecutor() as pool:
            return [bool(client.find(pk)), bool(pool.submit(client.find, pk).result())]

    @job(max_attempts=1)
    async def alook(pk: int):
        found = bool(await client.afind(pk))
        try:
            return [found, bool(client.find(pk))]
        except SynchronousOnlyOperation:
            return [found, found]

    @job(max_attempts=1)
    def announce(ctx):
        for schema in Path("schemas").read_text().split():
            at(schema, client.signal, "order", "paid", schema)
        ctx.wait_signal("go")
"""


@both_storages
def test_job_reaches_what_its_tenant_does(project):
    tenant_site.create(project, JOBS + IN_JOBS)
    project.write("schemas", "north")
    project.python("""
        pk, handle = at("south", ship.enqueue, "order").id, announce.enqueue()
        for one in look, alook:
            at("north", one.enqueue, pk), at("south", one.enqueue, pk)
    """)
    project.work()
    project.python("""
        for schema, kind in [(schema, kind) for schema in ("north", "south") for kind in (look, alook)]:
            assert at(schema, client.list_jobs, kind=kind.kind)[0].result(0) == [schema == "south"] * 2, kind

        async def async_view():
            try:
                return client.find(pk)
            except SynchronousOnlyOperation:
                return None

        pk = client.list_jobs(kind=ship.kind)[0].id
        assert at("north", sync, async_view) is None

        # The record of north's signal doesn't stand for south's.
        Path("schemas").write_text("south north")
        client.list_jobs(kind=announce.kind)[0].signal("go")
        drain()
        assert client.list_jobs(kind=ship.kind)[0].result(0) == ["south"]
    """)


@both_storages
def test_signal_to_a_scope(project):
    tenant_site.create(project, JOBS)
    project.python("""
        def get_results(scope, how, *sent, early=0):
            for schema, value in sent[:early]:
                at(schema, client.signal, scope, "paid", value), time.sleep(0.002)
            handles = [at(schema, ship.enqueue, scope, how) for schema in ("north", "south", "public")]
            for schema, value in sent[early:]:
                drain(), time.sleep(0.002)
                at(schema, committed, lambda: client.signal(scope, "paid", value))
            drain()
            return [one.result(0) if one.refresh().is_finished else one.state for one in handles]

        waits = ["awaiting", "awaiting"]
        for how in "once", "race":
            assert get_results(f"own {how}", how, ("north", 1)) == [[1], *waits]
            assert get_results(f"early {how}", how, ("north", 1), early=1) == [[1], *waits]
            assert get_results(f"all {how}", how, ("north", 1), ("public", 2)) == [[1], [2], [2]]
        assert get_results("public last", "once", ("north", 1), ("public", 2), early=2) == [[2], [2], [2]]
        assert get_results("own last", "once", ("public", 1), ("north", 2), early=2) == [[2], [1], [1]]
        assert get_results("newer", "newer", ("public", 1), ("north", 2)) == [[1, 2], *waits]
        assert get_results("clear own", "clear", ("north", 1), ("north", 2)) == [[1, True, 2], *waits]
        assert get_results("clear public", "clear", ("public", 1), ("north", 2))[0] == [1, True, 2]

        def read(schema, scope):
            return [(one.scope, one.payload) for one in at(schema, client.signals, scope)]

        assert [read(schema, "own last") for schema in ("north", "south")] == [[("own last", 2)], [("own last", 1)]]
        assert [at(schema, client.clear_signal, "own once", "paid") for schema in ("south", "north")] == [False, True]
        assert at("north", client.clear_signal, "own last", "paid") and read("north", "own last") == []
    """)


@pytest.mark.parametrize("storage", ["postgres"])
def test_celery_and_django_tasks(project):
    pytest.importorskip("celery")
    project.write("shop/celery_app.py", CELERY_APP)
    project.write("shop/django_tasks.py", "from django.tasks import task\n@task\ndef double(n): return 2 * n")
    tenant_site.create(project, JOBS, CELERY={"APP": "shop.celery_app.app"})
    project.python("""
        from celery import group
        from celery.result import GroupResult
        from django.test import override_settings
        from shop.celery_app import add, app

        done, both = at("south", add.delay, 1, 2).id, at("south", group(add.s(1, 1)).delay)
        at("south", both.save), at("south", app.backend.store_result, "no job", 5, "SUCCESS")
        drain()
        waiting = at("south", add.delay, 3, 4).id

        def read():
            return [app.AsyncResult(one).result for one in (done, "no job")], bool(GroupResult.restore(both.id, app=app))

        with schema_context("north"):
            assert read() == ([None, None], False)
            app.control.revoke(waiting), app.AsyncResult(done).forget(), app.backend.delete_group(both.id)
            assert app.control.purge() == 0
        drain()
        assert at("south", read) == read() == ([3, 5], True)
        assert app.AsyncResult(waiting).result == 7

        with override_settings(TASKS={"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}):
            from django.tasks.exceptions import TaskResultDoesNotExist
            from shop.django_tasks import double

            result = at("south", double.enqueue, 2)
            assert at("south", double.get_result, result.id).args == [2]
            try:
                at("north", double.get_result, result.id)
            except TaskResultDoesNotExist:
                pass
            else:
                raise AssertionError
    """)


@pytest.mark.parametrize("storage", ["postgres"])
def test_celerys_remote_control_stays_in_the_tenant(project):
    pytest.importorskip("celery")
    project.write("shop/celery_app.py", CELERY_APP)
    tenant_site.create(project, JOBS, CELERY={"APP": "shop.celery_app.app"})
    project.python("""
        from contextlib import suppress
        from django.core.exceptions import SynchronousOnlyOperation
        from django.db import DatabaseError
        from shop.celery_app import add, app

        def in_async_view(function):
            async def view():
                with suppress(SynchronousOnlyOperation):
                    function()
            sync(view)

        def in_failed_transaction(function):
            with transaction.atomic():
                with suppress(DatabaseError):
                    query("SELECT 1 / 0")
                function()
                transaction.set_rollback(True)

        at("north", in_async_view, lambda: add.delay(1, 2))
        assert not bulk.count(bulk.where(kind=add.name))
        public = add.delay(1, 2)

        async def poll():
            return public.state

        assert sync(poll) == "PENDING" and bulk.count(bulk.where(kind=add.name)) == 1
        results = {}
        for way in in_async_view, in_failed_transaction:
            for name, call in {"revoke": app.control.revoke, "purge": lambda _: app.control.purge()}.items():
                task = at("south", add.delay, 1, 2)
                at("north", way, lambda: call(task.id)), drain()
                results[way.__name__, name] = task.state
        for revoker in "north", "south", "public":
            at(revoker, app.control.revoke, f"unsent {revoker}")
            task = at("south", add.apply_async, (1, 2), task_id=f"unsent {revoker}")
            results[revoker, "before"] = at("south", lambda: task.state)
            drain()
            results[revoker, "after"] = task.state
        assert list(results.values()) == [*["SUCCESS"] * 4, "PENDING", "SUCCESS", *["REVOKED"] * 4], results
    """)
