"""django-tenants: the keys of a cap belong to their schemas, and those of other limits don't."""

from tests.projects import tenant_site
from tests.projects.project import both_storages

JOBS = """
    from django_belay import Cost, rates, step
    from django_belay.testing import drain, override_belay
    from django_tenants.utils import schema_context

    RATES = {
        "plan": {"usd": 2, "resets": "monthly", "per_key": True},
        "all": {"usd": 100, "resets": "monthly"},
        "crm": {"allowed": 6, "period": "1h", "per_key": True},
    }

    def ask(user: int): ...

    async def aask(user: int): ...

    limited = lambda function: step(rate=list(RATES), rate_key="user", cost=Cost(usd=1))(function)

    @job
    def research():
        limited(ask)(7)

    @job
    async def aresearch():
        await limited(aask)(7)
"""


@both_storages
def test_keys_of_a_cap_are_per_schema(project):
    tenant_site.create(project, JOBS)
    project.python("""
        def read():
            drain(raise_failures=True)
            for schema in "north", "south", "public":
                with schema_context(schema):
                    yield rates.get_usage("plan", key=7).usd

        with override_belay(RATES=RATES):
            for schema, function in ("north", research), ("south", aresearch):
                with schema_context(schema):
                    function.enqueue_many([{}] * 5)
            assert list(read()) == [2, 2, 0]
            with schema_context("south"):
                rates.put("plan", key=7, usd=9)
                assert rates.get_usage("all").usd == 4
            assert list(read()) == [2, 4, 0]  # The tenants share the key's six calls.
            with schema_context("south"):
                rates.erase("plan", key=7)
            assert list(read()) == [2, 0, 0]
    """)
