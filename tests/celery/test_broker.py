"""The ways in which a project can still reach its broker: other apps and Kombu connections."""

import pytest

from tests.celery.bridge_helpers import call, create, summary
from tests.projects.project import both_storages

MEMORY = "CELERY_BROKER_URL = 'memory://site'"
LENGTH = """
    def length(connection, queue="celery", **options):
        return connection.default_channel.queue_declare(queue, **options).message_count
"""


def test_other_apps_are_reported_unless_they_are_listed(project):
    tasks = """
        from celery import Celery, shared_task

        billing = Celery("billing", broker="memory://site", set_as_current=False)
        second = Celery("second", broker="memory://site")

        @second.task
        def own():
            pass

        @shared_task
        def shared():  # It belongs to the app that was created last.
            pass

        def send_late():
            Celery(broker="memory://site", set_as_current=False).send_task("late")
    """
    create(project)
    tasks += LENGTH.replace("\n", "\n    ")
    create(project, tasks, MEMORY, celery={"BROKER_APPS": ["billing"]}, migrate=False)
    done = project.manage("check", check=False)
    [error] = [line for line in done.stderr.splitlines() if "belay.E037" in line]
    assert (done.returncode, "'second'" in error) == (1, True)
    code = """
        import logging, sys
        logging.basicConfig(stream=sys.stdout, format="%(message)s")
        own.delay(), own.delay(), shared.delay(), send_late(), billing.send_task("invoice")
        app.send_task("shop.tasks.add", (1, 2))
        print(length(billing.connection()))
    """
    *warnings, on_broker = call(project, code).splitlines()
    assert [warning.partition(" to a broker")[0] for warning in warnings] == [
        "The Celery app 'second' is sending the task shop.tasks.own",
        "The Celery app 'second' is sending the task shop.tasks.shared",
        "The Celery app '__main__' is sending the task late",
    ]
    assert on_broker == "5"
    assert summary(project) == [("add", "ready", 0)]


@both_storages
def test_purge_cancels_only_due_tasks_and_needs_no_broker(project):
    tasks = """
        from django_belay import job

        @job(queue="celery")
        def plain() -> None:
            pass
    """
    create(project, tasks)
    code = """
        result = add.delay(1, 1)
        app.send_task("unknown"), add.apply_async((1, 1), countdown=3600), plain.enqueue()
        with transaction.atomic():
            print(app.control.purge(), app.control.discard_all())
        print(result.state)
    """
    assert call(project, code).split() == ["2", "0", "REVOKED"]
    assert [state for _, state, _ in summary(project)] == ["cancelled", "cancelled", "ready", "ready"]


@pytest.mark.parametrize("broker", ["redis", "memory"])
def test_connections_count_and_purge_jobs_together_with_messages(project, redis_url, broker):
    url = redis_url if broker == "redis" else "memory://"
    settings = f"CELERY_BROKER_URL = {url!r}; CELERY_TASK_DEFAULT_QUEUE = 'counted'"
    create(project, LENGTH, settings, celery={"TASKS": ["shop.*"]})
    code = """
        from celery import Celery
        from django.test.utils import CaptureQueriesContext
        from kombu import Queue

        other = Celery(broker=app.conf.broker_url, set_as_current=False)
        with other.pool.acquire() as pooled:
            print(length(pooled, "counted"))
        add.delay(1, 1), add.delay(2, 2)
        own = app.connection()
        print(length(own, "counted", passive=True))  # Redis has no such queue yet.
        with CaptureQueriesContext(connection) as queries:
            app.send_task("kept")
        print(len(queries))
        with app.connection_or_acquire() as pooled, other.pool.acquire() as unrelated:
            print(length(pooled, "counted"), length(own.clone(), "counted"), length(unrelated, "counted"))
        print(Queue("counted")(own.channel()).queue_declare()[1], own.SimpleQueue("counted").qsize())
        print(length(app.connection("memory://elsewhere"), "counted") < 2)
        print(app.control.purge())
        add.delay(3, 3)
        app.start(["purge", "--force"])
        try:
            length(own, "missing", passive=True)
        except own.channel_errors as error:
            print(error.reply_code)
    """
    assert call(project, code).splitlines() == [
        "0", "2", "0", "3 3 1", "3 3", "True", "3", "Purged 1 message from 1 known task queue.", "404",
    ]  # fmt: skip
    assert summary(project) == [("add", "cancelled", 0)] * 3


def test_kombu_messages_reach_the_broker_and_tasks_among_them_are_reported(project):
    create(project, settings=MEMORY)
    code = """
        import logging, sys
        from kombu import Exchange, Queue
        logging.basicConfig(stream=sys.stdout, format="%(message)s")
        orders = Queue("orders", Exchange("shop", "topic"), "order.*")
        with app.producer_or_acquire() as producer:
            producer.publish({"id": 7}, exchange="shop", routing_key="order.paid", declare=[orders])
            producer.publish([[1, 2], {}, {}], routing_key="celery", headers={"task": add.name, "id": "t1"})
        print(orders(app.connection().channel()).get().payload)
    """
    warning, payload = call(project, code).splitlines()
    assert warning.startswith("A Kombu producer is sending the task shop.tasks.add to a broker")
    assert payload == "{'id': 7}"
