"""A worker reports to Sentry with no configuration beyond ``sentry_sdk.init()``."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import find_spec
from pathlib import Path

import django
import pytest

from django_belay.contrib import sentry

TASKS = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
SETTINGS = """
    import json, logging, sentry_sdk
    from sentry_sdk.integrations.django import DjangoIntegration
    from sentry_sdk.integrations.logging import LoggingIntegration

    TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}

    class ToFile(sentry_sdk.transport.Transport):
        pending = []

        def capture_envelope(self, envelope):
            if event := envelope.get_event():
                self.pending.append(event)

        def flush(self, timeout, callback=None):  # a process that exits without flushing loses its events
            while self.pending:
                with open("events", "ab", buffering=0) as file:
                    file.write(json.dumps(self.pending.pop(0)).encode() + b"\\n")

    sentry_sdk.init(transport=ToFile(), %s)
    sentry_sdk.set_tag("site", "shop")
"""
# The default integrations would import thousands of modules from these packages in every process.
WITHOUT_AI_PACKAGES = """
    import sys
    sys.modules.update(dict.fromkeys(["anthropic", "mcp", "openai", "pydantic_ai"]))
"""
# The default of sentry-sdk 2, and the source of duplicates.
LOG_EVENTS = "LoggingIntegration(event_level=logging.ERROR)"
JOBS = """
    import asyncio, sentry_sdk
    from django_belay import Chunk

    def mark(name):
        sentry_sdk.set_tag(f"set_by_{name}", "yes")
        sentry_sdk.add_breadcrumb(category="shop", message=name)

    def decline(name, card=""):
        mark(name)
        if card:
            subprocess.run(["true", card])
        raise ValueError(f"declined {card}")

    @job
    def succeeds(ctx):
        mark("succeeds")
        ctx.sleep("nap", 0.01)

    @job(max_attempts=2, backoff=[0])
    def retried(): decline("retried")

    @job
    def gives_up(ctx):
        mark("gives_up")
        ctx.fail("declined")

    @job(timeout=3)
    def slow():
        mark("slow")
        wait_for("never")

    @job(timeout=3)
    def blocked():
        mark("blocked")
        os.read(os.pipe()[0], 1)

    @job(timeout=3)
    async def slow_async():
        mark("slow_async")
        await asyncio.Event().wait()

    @job(queue="items", chunk=Chunk(size=2, gather=30))
    def items(ctx, items):
        mark("items")
        ctx.fail_item(1, ValueError("declined"))

    @job(isolation="process")
    def killed(): os.kill(os.getpid(), signal.SIGKILL)

    @job(encrypted=True)
    def sync(card): decline("sync", card)

    @job(encrypted=True)
    async def coroutine(card): decline("coroutine", card)

    @job(encrypted=True, isolation="process")
    def isolated(card): decline("isolated", card)

    @job(encrypted=True, queue="chunks", chunk=Chunk(size=2, gather=30))
    def chunk(items): decline("chunk", items[0]["card"])

    @job(encrypted=True)
    def message(card):
        mark("message")
        sentry_sdk.capture_message("suspicious card")
"""


def events(project):
    file = project.path / "events"
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def summary(event):
    exceptions = event.get("exception", {}).get("values", [{}])
    return event.get("transaction", "").rpartition(".")[2], event["level"], exceptions[-1].get("type", "")


def test_each_failure_is_one_event_with_the_scope_of_its_job(project):
    project.write(
        "shop/tasks.py",
        f"""
        from {TASKS} import task
        from shop.jobs import decline

        @task
        def django_task(): decline("django_task")
        """,
    )
    project.create(
        JOBS,
        SETTINGS % f"auto_enabling_integrations=False, integrations=[DjangoIntegration(), {LOG_EVENTS}]",
        MAX_ATTEMPTS=1,
        SHUTDOWN_GRACE=2,
        ENCRYPTION_KEYS=[b"k" * 32],
        QUEUES={"default": 4, "items": 2, "chunks": 2},
        PROCESSES=1,
    )
    failed_item = project.python("""
        from shop.tasks import django_task
        for function in (succeeds, retried, gives_up, blocked, slow, slow_async, killed, django_task, items):
            function.enqueue()
        print(items.enqueue().id)
        for function in (sync, coroutine, isolated, chunk, chunk, message):
            function.enqueue(card="card-number")
    """)
    project.work()

    found = events(project)
    assert sorted(map(summary, found)) == [
        ("blocked", "error", "Timeout"),
        ("chunk", "error", "ValueError"),
        ("coroutine", "error", "ValueError"),
        ("django_task", "error", "ValueError"),
        ("gives_up", "error", "Fail"),
        ("isolated", "error", "ValueError"),
        ("items", "error", "ValueError"),
        ("killed", "error", "ProcessDied"),
        ("message", "info", ""),
        ("retried", "error", "ValueError"),
        ("retried", "warning", "ValueError"),
        ("slow", "error", "Timeout"),
        ("slow_async", "error", "Timeout"),
        ("sync", "error", "ValueError"),
    ]
    for event in found:
        name, tags = summary(event)[0], event["tags"]
        own = [] if name == "killed" else [name]
        crumbs = event["breadcrumbs"]["values"]
        assert [tag.removeprefix("set_by_") for tag in tags if tag.startswith("set_by_")] == own
        assert [crumb["message"] for crumb in crumbs if crumb.get("category") == "shop"] == own
        assert (tags["site"], tags["belay.kind"]) == ("shop", event["transaction"])
        assert (tags["belay.job_id"] == failed_item) == (name == "items")
        assert "card-number" not in json.dumps(event), name
        assert "k" * 32 not in json.dumps(event), name
    assert len({event["contexts"]["trace"]["trace_id"] for event in found}) == len(found)


def test_failures_and_crashes_are_reported_with_the_default_integrations(project):
    project.create(
        """
        @job(isolation="process")
        def fails(): raise ValueError("declined")

        @job
        def crashes():
            wait_for("crash")
            os._exit(3)
        """,
        WITHOUT_AI_PACKAGES + SETTINGS % "",
        SWEEP_INTERVAL=0.2,
        LEASE_TTL=3,
        MAX_ATTEMPTS=1,
        PROCESSES=1,
    )
    project.python("fails.enqueue(); crashes.enqueue()")
    worker = project.start_worker()
    project.until(lambda: events(project) and project.sql("SELECT 1 FROM belay_jobs WHERE state = 'failed'"))
    project.write("crash")
    project.until(lambda: not project.sql("SELECT 1 FROM belay_jobs WHERE state != 'failed'"))
    worker.terminate()
    project.until(lambda: worker.poll() is not None)

    failure, crash, reclaim = events(project)
    assert failure["exception"]["values"][-1]["value"] == "declined"
    assert failure["exception"]["values"][-1]["mechanism"]["handled"] is False
    assert "stopped unexpectedly" in crash["logentry"]["message"]
    assert reclaim["tags"]["belay.kind"] == "shop.crashes"


MODEL_JOBS = """
    import threading
    import anthropic, openai, sentry_sdk
    from django_belay import step

    URL, MESSAGES = os.environ["MODEL_URL"], [{"role": "user", "content": "Hello"}]

    def ask_openai(model):
        openai.OpenAI(api_key="none", base_url=URL, max_retries=0).chat.completions.create(
            model=model, messages=MESSAGES
        )

    def ask_anthropic(model):
        anthropic.Anthropic(api_key="none", base_url=URL, max_retries=0).messages.create(
            model=model, messages=MESSAGES, max_tokens=1
        )

    @job(max_attempts=2, backoff=[0])
    def recovers(): ask_openai("once-job")

    @step(max_attempts=2, backoff=[0])
    def ask(): ask_anthropic("once-step")

    @job
    def step_recovers(): ask()

    @job(max_attempts=2, backoff=[0])
    def fails(): ask_anthropic("never")

    @job(isolation="process")
    def isolated(): ask_openai("never")

    @job
    async def coroutine():
        async with openai.AsyncOpenAI(api_key="none", base_url=URL, max_retries=0) as gpt:
            await gpt.chat.completions.create(model="never", messages=MESSAGES)

    @job
    def handles(report=False):
        try:
            ask_openai("never")
        except openai.APIError as error:
            if report:
                sentry_sdk.capture_exception(error)

    @job
    def reports(): handles(report=True)

    @job
    def thread_dies():
        thread = threading.Thread(target=ask_openai, args=["never"])
        thread.start()
        thread.join()
"""
# The manual's filter, with a switch.
FINAL_FAILURES = """
    from sentry_sdk.integrations.anthropic import AnthropicIntegration
    from sentry_sdk.integrations.openai import OpenAIIntegration

    def before_send(event, hint):
        is_retry = event.get("tags", {}).get("belay.outcome") == "retry"
        return None if is_retry and %r else event
"""


@pytest.fixture
def model_url():
    """Serve an API that fails the first request for a model named "once...", and all requests for others."""
    seen = set()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            model = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["model"]
            self.send_response(200 if model in seen and model.startswith("once") else 500)
            seen.add(model)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(b'{"choices": [], "content": []}')

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("storage", ["journal"])
@pytest.mark.parametrize("is_filtered", [True, False])
def test_errors_of_model_clients_are_retries_until_they_are_final(project, model_url, is_filtered):
    project.environment.update(MODEL_URL=model_url, NO_PROXY="127.0.0.1", no_proxy="127.0.0.1")
    options = "auto_enabling_integrations=False, integrations=[OpenAIIntegration(), AnthropicIntegration()]"
    settings = FINAL_FAILURES % is_filtered + SETTINGS % f"before_send=before_send, {options}"
    project.create(MODEL_JOBS, settings, migrate=False, MAX_ATTEMPTS=1, PROCESSES=1)
    project.python("""
        from django.core.management import call_command
        call_command("migrate")
        for function in (recovers, step_recovers, fails, isolated, coroutine, handles, reports, thread_dies):
            function.enqueue()
    """)
    project.work("--preload")

    final = ["coroutine", "fails", "isolated", "reports", "thread_dies"]
    early = [*final, "fails", "handles", "recovers", "step_recovers"]
    expected = [(f"shop.{name}", "error") for name in final]
    expected += [(f"shop.{name}", "warning") for name in early if not is_filtered]
    # On a slow machine, the worker also reports that the client's imports block the event loop.
    found = [event for event in events(project) if "exception" in event]
    assert sorted((event["tags"]["belay.kind"], event["level"]) for event in found) == sorted(expected)
    assert {summary(event)[2] for event in found} == {"InternalServerError"}


GRAPHQL_JOBS = """
    import threading
    from gql import Client, gql
    from gql.transport import Transport
    from graphql import ExecutionResult

    class Storefront(Transport):
        def __init__(self, name):
            self.asked = Path(name)

        def execute(self, *args, **kwargs):
            if self.asked.exists() and self.asked.name == "once":
                return ExecutionResult(data={"stock": 3})
            self.asked.touch()
            return ExecutionResult(errors=[{"message": "Slow down"}])

    def ask(name):
        Client(transport=Storefront(name)).execute(gql("{ stock }"))

    @job(max_attempts=2, backoff=[0])
    def recovers(): ask("once")

    @job(max_attempts=2, backoff=[0])
    def fails(): ask("never")

    @job
    def thread_dies():
        thread = threading.Thread(target=int, args=["three"])
        thread.start()
        thread.join()
"""


def test_graphql_errors_are_retries_until_they_are_final(project):
    """The thread's event has the same form as gql's, but nothing follows it, so it must stay an error."""
    imports = "\n    from sentry_sdk.integrations.gql import GQLIntegration"
    options = "auto_enabling_integrations=False, integrations=[GQLIntegration()]"
    project.create(GRAPHQL_JOBS, imports + SETTINGS % options, PROCESSES=1)
    project.python("recovers.enqueue(); fails.enqueue(); thread_dies.enqueue()")
    project.work("--preload")

    found = [(event["tags"], event["level"]) for event in events(project) if "exception" in event]
    assert sorted((tags["belay.kind"], tags.get("belay.outcome", ""), level) for tags, level in found) == [
        ("shop.fails", "failed", "error"),
        ("shop.fails", "retry", "warning"),
        ("shop.fails", "retry", "warning"),
        ("shop.recovers", "retry", "warning"),
        ("shop.thread_dies", "", "error"),
    ]


#: The integrations whose event may be the only one: they serve requests, run tasks or threads, or report a log record.
FINAL_INTEGRATIONS = """
    aiohttp ariadne arq asgi asyncio aws_lambda beam bottle celery chalice django dramatiq excepthook falcon flask gcp
    graphene grpc huey litestar logging mcp otlp pyramid quart ray rq sanic serverless spark starlette starlite strawberry
    sys_exit threading tornado trytond typer unraisablehook wsgi
"""


def test_every_integration_that_captures_errors_is_classified():
    """If a new one raises the error again to the code that called it, add it to ``_CLIENTS``."""
    directory = Path(find_spec("sentry_sdk").origin).with_name("integrations")
    files = [file for file in directory.rglob("*.py") if "event_from_exception(" in file.read_text()]
    names = {file.relative_to(directory).parts[0].removesuffix(".py") for file in files}
    assert "gql" in names
    assert names - set(FINAL_INTEGRATIONS.split()) - sentry._CLIENTS == set()
