"""Spans and metrics leave the processes of a real worker, for every type of job."""

import json

import django
import pytest
from prometheus_client.parser import text_string_to_metric_families

TASKS = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"


def test_opentelemetry_spans_are_exported(project):
    project.write("shop/tasks.py", f"from {TASKS} import task\n@task\ndef django_task(): pass")
    project.create(
        """
        import asyncio
        from django_belay import Chunk

        @job(encrypted=True)
        def sync(card): raise ValueError(card)

        @job(isolation="process")
        def isolated(): pass

        @job(queue="chunks", chunk=Chunk(size=3, gather=30))
        def chunk(items): pass

        @job
        async def sleeps(ctx):
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.sleep("nap", 3600))

        @job(timeout=3)
        def slow(): wait_for("never")

        @job(timeout=3)
        async def slow_async(): await asyncio.Event().wait()
        """,
        """
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

        TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}
        exporter = ConsoleSpanExporter(out=open("notes", "a"), formatter=lambda s: s.to_json(None) + "\\n")
        provider = TracerProvider()
        provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=600_000))
        trace.set_tracer_provider(provider)
        """,
        META=["django_belay.contrib.opentelemetry.carry"],
        MIDDLEWARE=["django_belay.contrib.opentelemetry.trace"],
        ENCRYPTION_KEYS=[b"k" * 32],
        QUEUES={"default": 10, "chunks": 3},
        MAX_ATTEMPTS=1,
        PROCESSES=1,
    )
    project.python("""
        from shop.tasks import django_task
        chunk.enqueue_many([{}, {}])
        sync.enqueue("card-number")
        for function in (isolated, chunk, sleeps, slow, slow_async, django_task):
            function.enqueue()
    """)
    project.work()

    sent, processed = {}, {}
    for span in map(json.loads, project.notes()):
        name = span["attributes"]["belay.kind"].rpartition(".")[2]
        if span["kind"] == "SpanKind.PRODUCER":
            sent.setdefault(name, []).append(span["context"]["span_id"])
        else:
            processed[name] = span
    assert {name: span["attributes"].get("error.type") for name, span in processed.items()} == {
        "sync": "ValueError",
        "isolated": None,
        "chunk": None,
        "sleeps": None,
        "slow": "django_belay.exceptions.Timeout",
        "slow_async": "django_belay.exceptions.Timeout",
        "django_task": None,
    }
    for name, span in processed.items():
        assert span["parent_id"] == (None if name == "chunk" else sent[name][0])
        assert [link["context"]["span_id"] for link in span["links"]] == sent[name]
    assert processed["chunk"]["attributes"]["messaging.batch.message_count"] == 3
    assert "card-number" not in "".join(project.notes())


@pytest.mark.parametrize("options", [(), ("--preload",)])
def test_prometheus_multiprocess_mode(project, options):
    project.create(
        """
        from prometheus_client import Counter, Gauge
        from django_belay import Chunk

        RUNS = Counter("runs", "", ["type"])
        BUSY = Gauge("busy", "", multiprocess_mode="livesum")

        @job
        def sync():
            RUNS.labels("sync").inc()
            BUSY.inc()

        @job
        async def coroutine(): RUNS.labels("async").inc()

        @job(queue="chunks", chunk=Chunk(size=1))
        def chunk(items): RUNS.labels("chunk").inc()

        @job(isolation="process", queue="serial", max_attempts=1)
        def isolated():
            RUNS.labels("isolated").inc()
            BUSY.inc(100)
            os.kill(os.getpid(), signal.SIGKILL)
        """,
        QUEUES={"default": 3, "chunks": 1, "serial": 1},
        PROCESSES=1,
    )
    directory = project.path / "metrics"
    directory.mkdir()
    project.environment["PROMETHEUS_MULTIPROC_DIR"] = str(directory)
    project.python("for function in (sync, coroutine, chunk, *[isolated] * 6): function.enqueue()")
    project.start_worker(*options)
    project.until(lambda: not project.sql("SELECT 1 FROM belay_jobs WHERE finished_at IS NULL"))

    text = project.python("""
        from django.test import RequestFactory
        from django_belay.contrib.prometheus import metrics
        request = RequestFactory().get("/", headers={"Authorization": "Bearer token"})
        assert b"runs_total" not in metrics(request, token="token").content
        print(metrics(request, token="token", multiprocess=True).content.decode())
    """)
    samples = {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert [samples["runs_total", name] for name in ("sync", "async", "chunk", "isolated")] == [1, 1, 1, 6]
    assert samples["belay_jobs", "serial", "failed"] == 6
    assert samples["busy",] == 1  # only the running worker process counts
    assert len(list(directory.glob("counter_*.db"))) == 2  # the isolated jobs reuse one file


def test_opentelemetry_sql_commenters(project):
    project.create(
        """
        @job
        def add(ctx, n):
            with transaction.atomic():
                ctx.emit(n)
            note(ctx.step("add", lambda: n + 1, atomic=True))
            note("traceparent" in query("SELECT current_query()"))
        """,
        """
        from opentelemetry import trace
        from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
        from opentelemetry.sdk.trace import TracerProvider

        trace.set_tracer_provider(TracerProvider())
        PsycopgInstrumentor().instrument(enable_commenter=True)
        """,
        migrate=False,
    )
    project.manage("migrate")
    project.python("""
        from django.db import connection
        from django.test import RequestFactory
        from opentelemetry.instrumentation.django.middleware.sqlcommenter_middleware import SqlCommenter

        add.enqueue(1)
        SqlCommenter(lambda request: add.enqueue(2).refresh())(RequestFactory().get("/"))
    """)
    project.sql("DROP INDEX belay_x_jobs_retrying_idx")
    project.manage("belay_migrate")  # It builds the index concurrently, because the table has rows.
    log = project.work()
    assert sorted(project.notes()) == ["2", "3", "True", "True"]
    assert "WARNING" not in log
