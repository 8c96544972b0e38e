"""``reverse()`` gives a job the links that it gives a command. ``test_run_rules.py`` covers later runs."""

import pytest

SETTINGS = 'ROOT_URLCONF, FORCE_SCRIPT_NAME = "urls", "/portal"\nMEDIA_URL = "media/"\n'
URLS = """
    from django.urls import path

    urlpatterns = [path("orders/", print, name="orders")]
"""
JOBS = """
    from concurrent.futures import ThreadPoolExecutor
    from threading import Thread

    from asgiref.sync import sync_to_async
    from celery import Celery
    from django.core.files.storage import default_storage
    from django.urls import reverse
    from django_belay import Chunk, signals

    app = Celery("shop", broker="memory://")

    def link(name):
        note(f"{name} {reverse('orders')} {default_storage.url('a.pdf')}")

    @job
    def in_thread():
        with ThreadPoolExecutor(1) as pool:
            pool.submit(link, "pool").result()
        thread = Thread(target=link, args=["started"])
        thread.start(), thread.join()
        link("thread")

    @job
    async def in_loop():
        link("loop")
        await sync_to_async(link)("sync_to_async")

    @job(isolation="process")
    def isolated():
        link("isolated")

    @job(queue="chunks", chunk=Chunk(size=1))
    def chunk(items):
        link("chunk")

    @app.task
    def task():
        link("task")

    def receive(sender, **arguments):
        if sender in ("shop.in_thread", "shop.in_loop"):
            link("receiver")

    signals.job_started.connect(receive)
    signals.job_finished.connect(receive)
"""


@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_links_have_the_prefix(project, isolation):
    project.write("urls.py", URLS)
    celery = {"APP": "shop.jobs.app", "ISOLATION": isolation, "BEAT": False}
    project.create(JOBS, SETTINGS, CELERY=celery, QUEUES={"default": 4, "celery": 1, "chunks": 1})
    project.python(
        "in_thread.enqueue(), in_loop.enqueue(), isolated.enqueue(), chunk.enqueue(), task.delay()"
    )
    project.work()
    names = [
        "chunk",
        "isolated",
        "loop",
        "pool",
        *["receiver"] * 4,
        "started",
        "sync_to_async",
        "task",
        "thread",
    ]
    assert sorted(project.notes()) == [f"{name} /portal/orders/ /portal/media/a.pdf" for name in names]
