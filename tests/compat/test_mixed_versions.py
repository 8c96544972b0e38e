"""What happens when processes of an earlier and the current release meet during an upgrade."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.integration.workers import owner_pid, stop_owner
from tests.prerequisites import ROOT

ADVICE = "Stop every process that uses the journal, including its owner, and then start them all"
GREETING = """
    @job
    def greet(name: str):
        note(name)
"""
ENQUEUE = """
    from contextlib import nullcontext
    from django_belay.exceptions import Unavailable

    for name, block in ("plain", nullcontext), ("atomic", transaction.atomic):
        try:
            with block():
                greet.enqueue(name)
        except Unavailable as error:
            print(name, error)
"""
ADMIN_SETTINGS = """
    INSTALLED_APPS += [f"django.contrib.{name}" for name in "admin auth contenttypes messages sessions".split()]
    MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    processors = [
        "django.template.context_processors.request",
        "django.contrib.auth.context_processors.auth",
        "django.contrib.messages.context_processors.messages",
    ]
    TEMPLATES = [{
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": processors},
    }]
    ROOT_URLCONF, STATIC_URL, ALLOWED_HOSTS = "urls", "/static/", ["testserver"]
"""
ADMIN_URLS = """
    from django.contrib import admin
    from django.urls import path

    urlpatterns = [path("admin/", admin.site.urls)]
"""
OPEN_ADMIN = """
    from django.contrib.auth.models import User
    from django.test import Client

    browser = Client()
    browser.force_login(User.objects.create_superuser("admin"))
    print(browser.get("/admin/belay/overview/", follow=True).content.decode())
"""


def use(project, source):
    project.environment["PYTHONPATH"] = str(source)
    assert project.python("print(client.__file__)").startswith(str(source))


@contextmanager
def serve_journal(project):
    command = [sys.executable, "manage.py", "belay_journal", "serve"]
    with subprocess.Popen(command, cwd=project.path, env=project.environment) as owner:
        try:
            project.until(lambda: owner_pid(project.path / "journal") == owner.pid)
            yield owner
        finally:
            owner.terminate()


@pytest.mark.parametrize("storage", ["journal"])
@pytest.mark.parametrize("older", ["owner", "client"])
@pytest.mark.release
def test_journal_refuses_another_release(project, get_source, earlier_source, older):
    sources = {"owner": ROOT, "client": ROOT, older: earlier_source}
    # 1.5 doesn't check the owner before it stores a row in the outbox, and the current owner can read that row.
    uses_outbox = sources["client"] == get_source("1.5")
    project.write("urls.py", ADMIN_URLS)
    project.create(GREETING, ADMIN_SETTINGS)
    use(project, sources["owner"])
    with serve_journal(project) as owner:
        project.python("greet.enqueue('before')")
        use(project, sources["client"])

        def is_refusal(text):
            return f"(process {owner.pid}) cannot be used" in text and ADVICE in text

        refusals = dict(line.split(" ", 1) for line in project.python(ENQUEUE).splitlines())
        assert list(refusals) == (["plain"] if uses_outbox else ["plain", "atomic"])
        assert all(map(is_refusal, refusals.values())), refusals
        assert is_refusal(project.python(OPEN_ADMIN))
        for command in ["belay_jobs", "cancel", "--queue", "default"], ["belay_stats"]:
            done = project.manage(*command, check=False, timeout=60)
            assert (done.returncode != 0, is_refusal(done.stderr)) == (True, True), done
        worker = project.start_worker("--until-empty")
        project.until(lambda: is_refusal(project.log()))
        assert (project.notes(), owner_pid(project.path / "journal")) == ([], owner.pid)
        if older == "client":
            worker.terminate()
            worker.wait(60)

    use(project, ROOT)
    if older == "client":
        worker = project.start_worker("--until-empty")
    assert worker.wait(90) == 0, (
        project.log()
    )  # A worker that was refused takes over once the owner has stopped.
    assert sorted(project.notes()) == (["atomic", "before"] if uses_outbox else ["before"])
    assert {(row["state"], row["attempt"]) for row in project.jobs()} == {("succeeded", 1)}


SHOP = """
    from django_belay import Debounce, Workflow

    @job
    def record(name: str):
        note(name)

    @job(serial=lambda name: "account")
    def book(name: str):
        note(f"start {name}")
        wait_for("open")
        note(f"end {name}")

    @job(debounce=Debounce(0.2, key=lambda name: "index"))
    def index(name: str):
        note(name)

    @job
    def order(ctx):
        note(ctx.wait_signal("paid"))
"""
ENQUEUE_EACH_KIND = """
    record.enqueue("plain")
    order.using(unique="order").enqueue()
    order.using(unique="order").enqueue()
    book.enqueue("first")
    book.enqueue("second")
    with transaction.atomic():
        index.enqueue("superseded")
        index.enqueue("debounced")
    flow = Workflow("flow")
    flow.add("head", record, name="head")
    flow.add("tail", record, name="tail", deps=["head"])
    flow.enqueue()
"""


@pytest.mark.release
def test_earlier_release_enqueues_for_a_current_worker_on_postgresql(project, earlier_source):
    project.create(SHOP, QUEUES={"default": 4})
    project.start_worker()
    project.python("record.enqueue('started').result(timeout=60)")

    use(project, earlier_source)
    project.python(ENQUEUE_EACH_KIND)
    project.until(lambda: {"start first", "debounced", "tail"} <= set(project.notes()))
    project.until(lambda: project.sql("SELECT 1 FROM belay_jobs WHERE await_name = 'paid'"))
    project.python("client.find('order').signal('paid', 'signalled')")
    project.write("open")
    project.until(lambda: project.sql("SELECT DISTINCT state FROM belay_jobs") == [("succeeded",)])

    notes, serial = project.notes(), ["start first", "end first", "start second", "end second"]
    assert sorted(notes) == sorted(["started", "plain", "signalled", "debounced", "head", "tail", *serial])
    assert [one for one in notes if one in serial] == serial
    assert notes.index("head") < notes.index("tail")


PAYMENT = """
    UNDO = False
    from django_belay import current_step, patched, step
    from django_belay.testing import drain

    @step
    def refund(result):
        note(f"refund {result}")

    @step(undo=refund if UNDO else None, undo_unfinished=UNDO, max_attempts=1)
    def charge():
        note(current_step().idempotency_key)
        if not Path("answer").exists():
            raise TimeoutError

    @job(max_attempts=4, backoff=[0])
    def buy():
        if Path("guard").exists() and patched("screen"):
            step(note)("screen")
        charge()
"""


@pytest.mark.release
@pytest.mark.parametrize("has_undo", [False, True])
def test_unanswered_call_keeps_its_key_after_an_upgrade(project, earlier_source, has_undo):
    project.create(PAYMENT.replace("UNDO = False", f"UNDO = {has_undo}"))
    project.environment["PYTHONPATH"] = str(earlier_source)
    project.python("buy.enqueue()")
    for turn, source in enumerate([earlier_source, ROOT, ROOT, ROOT]):
        project.environment["PYTHONPATH"] = str(source)
        if turn > 1 or (turn and has_undo):  # The history shows that the call has begun.
            project.write("guard")
        if turn == 3:
            project.write("answer")
        code = "from shop.jobs import *; drain(limit=1, with_scheduled=True); print(client.__file__)"
        assert project.manage("shell", "-v0", "-c", code).stdout.startswith(str(source))
    assert project.notes() == project.notes()[:1] * 4
    assert (
        project.python("print([one.name for one in get_job(1).steps()])") == "['$patch:screen', 'charge#1']"
    )


MAIL = """
    from django_belay import step
    from django_belay.testing import drain

    @job
    def send(name: str):
        step(rate="mail")(note)(name)
"""


@pytest.mark.release
@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_rate_limit_and_its_line_outlast_an_upgrade(project, earlier_source):
    def run(source, code):
        project.environment["PYTHONPATH"] = str(source)
        code = f"from shop.jobs import *; {code}; print(client.__file__)"
        assert project.manage("shell", "-v0", "-c", code).stdout.startswith(str(source))
        return "".join(project.notes())

    project.create(MAIL, 'import os; BELAY["RATES"] = {"mail": os.environ.get("RATE", "2/h")}')
    assert run(earlier_source, "[send.enqueue(name) for name in 'abcd']; drain()") == "ab"
    if project.storage == "journal":
        stop_owner(project.path / "journal")
    assert run(ROOT, "send.enqueue('e'); drain()") == "ab"

    project.environment["RATE"] = "5/h"
    project.start_worker()
    project.until(lambda: len(project.notes()) == 5)
    assert sorted(project.notes()) == list("abcde")
