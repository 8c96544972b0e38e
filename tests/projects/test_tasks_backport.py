"""Tasks defined with the django-tasks package, which Wagtail uses on every Django version."""

from importlib.util import find_spec

import django
import pytest

pytestmark = pytest.mark.skipif(find_spec("django_tasks") is None, reason="requires django-tasks")

SETTINGS = 'TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}'
TASKS = """
    from django_tasks import signals, task
    from shop.jobs import note

    def record(task_result, **kwargs):
        note(task_result.status)

    for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
        signal.connect(record)

    @task()
    def ping():
        return "pong"

    @task()
    def other(): ...
"""


def test_backport_signals_and_exceptions(project):
    project.write("shop/tasks.py", TASKS)
    project.create(settings=SETTINGS)
    project.python("from shop.tasks import ping; ping.enqueue()")
    project.work()
    assert project.notes() == ["READY", "RUNNING", "SUCCESSFUL"]
    project.python("""
        from asgiref.sync import async_to_sync
        from django_tasks import TaskResultStatus, exceptions
        from pytest import raises
        from shop.tasks import other, ping

        result = ping.get_result("1")
        assert (result.status, result.return_value) == (TaskResultStatus.SUCCESSFUL, "pong")
        raises(exceptions.TaskResultDoesNotExist, ping.get_result, "2")
        raises(exceptions.TaskResultMismatch, other.get_result, "1")
        raises(exceptions.TaskResultMismatch, async_to_sync(other.aget_result), "1")
        raises(exceptions.InvalidTaskError, ping.using, priority=101)
    """)


def test_error_for_an_unsupported_backport_names_its_version(project):
    """Simulate 0.9: its version number, and the keyword that its decorator always passes."""
    project.write("django_tasks-0.9.0.dist-info/METADATA", "Name: django-tasks\nVersion: 0.9.0\n")
    project.write("shop/tasks.py", TASKS.replace("@task()", "@task(enqueue_on_commit=None)"))
    project.create(settings=SETTINGS, migrate=False)
    error = project.manage("check").stderr
    assert "belay.W017" in error
    assert f"django-tasks 0.9.0 on Django {django.get_version()}" in error
    assert "django-tasks>=0.12" in error
