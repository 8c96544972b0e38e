"""The project that a released version leaves unfinished and the current version resumes."""

from pathlib import Path

from tests.projects.project import Project

DATA = Path(__file__).parent / "releases"
RELEASES = sorted(DATA.glob("*"))

SETTINGS = """
    from django_belay.databases import with_belay_index

    if "STORAGE" in BELAY:
        DATABASES = with_belay_index(DATABASES, BELAY["STORAGE"]["OPTIONS"]["directory"])
        DATABASE_ROUTERS = ["django_belay.routers.BelayRouter"]
"""
JOBS = """
    from datetime import date, timedelta
    from decimal import Decimal
    from django_belay import Batch, Budget, Cost, Workflow, batches, queues, schedules, workflows

    def version():
        return os.environ["VERSION"]

    @job
    def running(ctx):
        first = ctx.step("first", version, cost=Cost(usd="0.25", tokens=10))
        ctx.emit({"by": version()})
        if version() == "old":
            note("running")
            wait_for("never")
        return [first, ctx.step("second", version)]

    @job
    def sleeping(ctx):
        first = ctx.step("first", version)
        ctx.sleep("nap", 3600)
        return [first, version()]

    @job
    async def awaiting(ctx):
        return [await ctx.wait_signal("first"), await ctx.wait_signal("second")]

    @job
    def part(ctx, slow: bool = False):
        if slow:
            ctx.sleep("nap", 3600)
        return version()

    @job
    def parent(ctx):
        return ctx.map_children("parts", part, [{"slow": False}, {"slow": True}])

    @job
    def summary(batch_id: str):
        return batches.get(batch_id).progress().succeeded

    @job(backoff=[3600])
    def flaky():
        if version() == "old":
            raise ValueError("out of stock")
        return version()

    @job(encrypted=True, unique="invoice-7", run_after=timedelta(hours=1))
    def encrypted(amount: Decimal, due: date):
        return repr((amount, due))

    @job
    def hourly(label: str):
        note("hourly")
        return [label, version()]
"""


def create(project: Project, version: str, **belay: object) -> None:
    """Write the project. Its jobs put ``version``, "old" or "new", in their results."""
    project.create(
        JOBS,
        SETTINGS,
        migrate=False,
        # The stored jobs get older every day.
        RETENTION={"succeeded": None, "failed": None, "cancelled": None},
        ENCRYPTION_KEYS=[b"a key for tests, 32 bytes long.."],
        NODE_NAME=version,
        SWEEP_INTERVAL=0.2,
        CRON_INTERVAL=0.2,
        **belay,
    )
    project.environment["VERSION"] = version
