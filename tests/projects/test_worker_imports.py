"""A worker process saves memory by importing only what it needs."""

UNNEEDED = {
    "cryptography",
    "django.test",
    "django_belay.admin",
    "django_belay.engine.supervisor.main",
    "django_belay.storage.journal",
    "django_belay.testing",
    "psutil",
}


def test_worker_process_imports_no_unneeded_modules(project):
    project.create(
        """
        @job
        def list_modules():
            return list(sys.modules)
        """
    )
    project.python("list_modules.enqueue()")
    project.work()
    modules = set(project.jobs()[0]["result"])
    assert "django_belay.storage.postgres.store" in modules
    assert modules & UNNEEDED == set()
