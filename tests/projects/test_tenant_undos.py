"""django-tenants: a compensation runs in the schema in which it was declared."""

from tests.projects import tenant_site
from tests.projects.project import both_storages

JOBS = """
    import asyncio
    from concurrent.futures import ThreadPoolExecutor
    from asgiref.sync import sync_to_async
    from django_belay import step
    from django_belay.testing import drain
    from django_tenants.utils import schema_context
    from shop.models import Domain

    def note_schema(name):
        note(f"{name} {query('SELECT current_schema()')}")

    @step
    def revoke(name: str):
        note_schema(name)

    @step(undo=revoke)
    def grant(name: str): ...

    @step
    async def revoke_later(name: str):
        await sync_to_async(note_schema)(name)

    @step(undo=revoke_later)
    async def grant_later(name: str): ...

    def in_both(function, *args):
        for schema in "north", "south":
            with schema_context(schema):
                function(*args)
"""


@both_storages
def test_undo_runs_in_the_schema_of_its_step(project):
    jobs = """
    @step
    def unpublish(domain: Domain):
        note(f"instance {domain.domain} {connection.tenant.pk}")

    @step(undo=unpublish)
    def publish(domain: Domain): ...

    @job
    def trial(ctx):
        grant("own")
        with schema_context("public"):
            grant("left")
        with schema_context("north"):
            grant("step"), ctx.on_abort(revoke, "on_abort"), publish(Domain.objects.get())
            asyncio.run(call("run"))
            with ThreadPoolExecutor(1) as pool:
                pool.submit(grant, "pool").result()
        ctx.fail("Declined.")

    async def call(name):
        await grant_later(name)

    @job
    async def async_trial(ctx):
        await grant_later("async own")
        await sync_to_async(lambda: connection.set_schema("north"))()
        await grant_later("async step"), await ctx.on_abort(revoke, "async on_abort")
        await ctx.fail("Declined.")
    """
    tenant_site.create(project, JOBS + jobs)
    project.sql(
        "CREATE TABLE north.shop_domain AS SELECT 1 id, 'north.test' AS domain, true is_primary, 1 tenant_id"
    )
    project.python("with schema_context('south'): trial.enqueue(), async_trial.enqueue()")
    project.work()
    in_north = "step", "on_abort", "run", "pool", "async step", "async on_abort"
    others = "own south", "async own south", "left public", "instance north.test 1"
    assert sorted(project.notes()) == sorted([*(f"{name} north" for name in in_north), *others])


def test_equal_calls_in_two_schemas_are_told_apart(project):
    jobs = """
    @job
    def withdraws(ctx):
        in_both(grant, "withdrawn"), in_both(grant, "all")
        with schema_context("north"):
            ctx.withdraw_undo(grant, "withdrawn")
        ctx.withdraw_undo(grant, "all")
        ctx.fail("Declined.")

    @job
    def settles(ctx):
        in_both(grant, "settled")
        with schema_context("north"):
            revoke("settled")
        ctx.fail("Declined.")

    @step(max_attempts=2, backoff=[0])
    def moves(ctx):
        is_first = not Path("moved").exists()
        Path("moved").touch()
        with schema_context("north" if is_first else "south"):
            ctx.on_abort(revoke, "retried")
        if is_first:
            raise ConnectionError

    @job
    def retries(ctx):
        moves(ctx)
        ctx.fail("Declined.")
    """
    tenant_site.create(project, JOBS + jobs)
    project.python("for kind in withdraws, settles, retries: kind.enqueue(), drain()")
    assert project.notes() == [
        *("withdrawn south", "settled north", "settled south"),
        *("retried south", "retried north"),
    ]


def test_undo_does_not_run_elsewhere_if_its_schema_is_gone(project):
    jobs = """
    @step
    def revoke_both():
        revoke("first"), revoke("second")

    @job(max_attempts=2, backoff=[0])
    def trial(ctx):
        with schema_context("south"):
            grant("late")
        ctx.on_abort(revoke_both)
        ctx.wait_signal("paid")
    """
    tenant_site.create(project, JOBS + jobs)
    job_id = project.python("print(trial.enqueue().id), drain()")
    project.sql("DROP SCHEMA south CASCADE")
    project.python(f"get_job({job_id}).cancel()")
    project.work()
    assert project.notes() == ["first public", "second public"]
    assert "cannot run in its schema 'south'" in str(project.jobs()[-1]["errors"])


def test_cleanup_resumes_after_an_undo_has_deleted_the_tenant(project):
    jobs = """
    from django.db import models

    class Plan(models.Model):  # Only the tenant has its table.
        class Meta:
            app_label, managed = "shop", False

    @step
    def refund():
        Path("is up").read_text()
        note_schema("refund")

    @step
    def drop_tenant():
        query("DROP SCHEMA south CASCADE")

    @step
    def unsubscribe(plan: Plan):
        note_schema("unsubscribe")

    @job(max_attempts=1)
    def provision(ctx):
        ctx.on_abort(refund), ctx.on_abort(drop_tenant)
        with schema_context("south"):
            ctx.on_abort(unsubscribe, Plan.objects.get()), ctx.on_abort(revoke_later, "async")
            grant("admin")
        ctx.fail("Declined.")
    """
    tenant_site.create(project, JOBS + jobs)
    project.sql("CREATE TABLE south.shop_plan AS SELECT 1 id")
    project.python("""
        provision.enqueue(), drain()
        Path("is up").touch()
        assert client.list_jobs()[0].retry()
        drain()
    """)
    assert project.notes() == ["admin south", "async south", "unsubscribe south", "refund public"]
