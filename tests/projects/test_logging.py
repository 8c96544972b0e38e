"""A ``LOGGING`` setting that omits ``disable_existing_loggers`` loses no records."""

import pytest

# The import creates the package's loggers before Django's setup, in every process.
SETTINGS = """
    import django_belay.engine.telemetry

    LOGGING = {
        "version": 1,
        "formatters": {"short": {"format": "%(name)s: %(message)s"}},
        "handlers": {"file": {"class": "logging.FileHandler", "filename": "app.log", "formatter": "short"}},
        "root": {"handlers": ["file"], "level": "INFO"},
    }
"""
JOBS = """
    import logging
    logger = logging.getLogger(__name__)

    def decline(ctx):
        logger.info("charging")
        ctx.log.info("charged")
        raise ValueError("card " + "declined")

    @job(max_attempts=1)
    def plain(ctx): decline(ctx)

    @job(max_attempts=1, isolation="process")
    def isolated(ctx): decline(ctx)

    @job(max_attempts=1)
    async def awaited(ctx): decline(ctx)
"""


def test_every_process_of_a_worker_logs(project):
    # A second setup would also disable the loggers of job modules.
    project.create(
        f"{JOBS}\n    import logging.config, settings\n    logging.config.dictConfig(settings.LOGGING)",
        SETTINGS,
    )
    project.python("plain.enqueue(); isolated.enqueue(); awaited.enqueue()")
    project.work()
    log = (project.path / "app.log").read_text()
    counts = [log.count(text) for text in ("shop.jobs: charging", "charged", "ValueError: card declined")]
    assert counts == [3, 3, 3], log
    assert "django_belay.worker: Worker stopped." in log


@pytest.mark.parametrize("storage", ["journal"])
def test_client_and_journal_owner_log(project):
    """The owner must not set Django up twice, which would disable the project's loggers."""
    project.create(JOBS, SETTINGS, migrate=False)
    project.write(
        "shop/apps.py",
        """
        import logging, sys
        from django.apps import AppConfig

        class Config(AppConfig):
            name = "shop"

            def ready(self):
                from django.core.management.base import BaseCommand
                logger, execute = logging.getLogger("shop.apps"), BaseCommand.execute
                BaseCommand.execute = lambda *a, **k: logger.info(sys.argv[1]) or execute(*a, **k)
        """,
    )
    project.python("""
        plain.enqueue()
        logger.info("in a view")
        logging.getLogger("django_belay.client").info("in the client")
    """)
    lines = set((project.path / "app.log").read_text().splitlines())
    assert {"shop.jobs: in a view", "django_belay.client: in the client", "shop.apps: belay_journal"} <= lines
