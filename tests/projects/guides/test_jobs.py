"""The guides to jobs, queues and schedules run as written."""

import re
import sys
from collections import Counter
from datetime import timedelta

import django
import pytest

from django_belay._api.options import RowOptions
from tests.integration.workers import stop_owner
from tests.projects.guides.guide import GUIDES
from tests.projects.guides.jobs_helpers import WITH_BODIES, wait_for_error


def test_jobs(guide):
    models = """
        from django.db import models

        class Order(models.Model):
            receipts = models.IntegerField(default=0)

            def email_receipt(self):
                self.receipts += 1
                self.save()

            def ask_for_review(self):
                Order.objects.create(pk=100 + self.pk)
    """
    guide.open("jobs.md", files={"shop/models.py": models}, worker=False)
    worker = guide.project.start_worker()
    guide.execute("order = Order(); Order.objects.bulk_create([Order(pk=7), Order(pk=8)])")
    guide.run_next()
    guide.run_next()
    assert guide("len(report.ids)") == 2
    guide.until(lambda: guide.project.sql("SELECT state FROM belay_jobs") == [("succeeded",)] * 3)
    assert guide("[order.receipts for order in Order.objects.all()]") == [1, 1, 1]

    guide.run_next()
    reminders = "SELECT queue, priority, ready_at - inserted_at FROM belay_jobs WHERE kind = %s"
    assert guide.project.sql(reminders, "shop.send_reminder") == [("mail", 5, timedelta(days=1))]
    check_options_of_using(guide)

    guide.execute("job_id = report.ids[0]")
    guide.run_next()
    assert guide("value, handle.refresh().state") == [None, "succeeded"]

    assert guide("email_invoice.enqueue(7).job.kind") == "shop.send_invoice"

    # drain() skips the sleep by moving its clock, which would expire the leases of a running worker.
    worker.terminate()
    worker.wait()
    guide.execute("""
        from django_belay.testing import drain
        Order.objects.create(pk=9)
        handle = follow_up.using(queue="later").enqueue(9)
        drain("later", with_scheduled=True)
    """)
    assert guide("handle.refresh().state") == "succeeded"
    followers = "SELECT kind FROM belay_jobs WHERE input->>'order_id' = '9' ORDER BY id"
    assert guide.project.sql(followers) == [("shop.follow_up",), ("shop.send_receipt",)]
    assert guide("Order.objects.filter(pk=109).exists()")


def check_options_of_using(guide):
    """The page lists exactly the options that ``using()`` accepts, and ``expires`` is not among them."""
    [sentence] = re.findall(r"^`using\(\)` accepts only (.*)", (GUIDES / "jobs.md").read_text("utf-8"), re.M)
    assert sorted(re.findall(r"`(\w+)`", sentence)) == sorted(RowOptions.__annotations__)
    guide.execute("""
        from unittest import TestCase
        from django_belay.exceptions import ConfigurationError

        for option in "expires", "timeout":
            with TestCase().assertRaisesRegex(ConfigurationError, "Set it in the job's decorator"):
                send_reminder.using(**{option: 5})
    """)


def test_execution(guide):
    jobs = """
        from decimal import Decimal

        def body(ctx, call_next):
            if ctx.kind == "shop.parse_upload":
                bytes(600 * 1024 * 1024)
            if ctx.kind == "shop.make_thumbnail":
                os._exit(1)
            if ctx.kind == "shop.send_digests":
                return call_next(ctx), round(Decimal("0.25"), 1)
            return os.getpid()
    """
    command = """
        import sys
        from django.core.management import BaseCommand

        class Command(BaseCommand):
            def handle(self, **options):
                sys.exit(0)
    """
    files = {"shop/management/commands/send_digests.py": command}
    guide.open("execution.md", files=files, jobs=jobs, settings=WITH_BODIES)
    assert guide("send_digests.enqueue().result(60)") == [None, "0.3"]
    assert guide("[one.options.timeout for one in (convert, render, parse_upload)]") == [300, 120, 30]
    guide.execute("thumbnail = make_thumbnail.enqueue('a.png')")
    assert wait_for_error(guide, "thumbnail") == ["failed", "django_belay.engine.isolation.ProcessDied"]
    processes = guide("[one.enqueue(1).result(60) for one in (convert, render, render)]")
    assert len(set(processes)) == 3
    if sys.platform == "linux":
        guide.execute("upload = parse_upload.using(max_attempts=1).enqueue('a.csv')")
        assert wait_for_error(guide, "upload") == ["failed", "MemoryError"]


def test_middleware(guide):
    jobs = """
        from django_belay import Chunk
        from shop.middleware import request_id

        @job
        def current():
            return request_id.get()

        @job
        async def answer():
            return 42

        @job(queue="chunks", chunk=Chunk(size=1))
        def chunked(ctx, items: list[dict]):
            return [member.meta["request_id"] for member in ctx.jobs]
    """
    settings = """
        BELAY["QUEUES"] = {"default": 10, "chunks": 1}
        BELAY["MIDDLEWARE"] = ["shop.middleware.log_result"]
    """
    guide.open("middleware.md", jobs=jobs, settings=settings, worker=False)
    guide.project.start_worker("-v2")
    guide.execute("""
        request_id.set("north")
        handles = [current.enqueue(), current.using(meta={"request_id": "south"}).enqueue(), chunked.enqueue()]
    """)
    assert guide("[handle.result(60) for handle in handles]") == ["north", "south", "north"]
    assert guide("answer.enqueue().result(60)") == 42
    guide.until(lambda: "Returned 42" in guide.project.log() and "Returned 'south'" in guide.project.log())


@pytest.mark.parametrize("database", ["postgres", "sqlite"])
def test_django_tasks(guide, database, request):
    if database == "sqlite":
        path = guide.project.path
        guide.project.database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path / "db.sqlite3")}
        request.addfinalizer(lambda: (guide.project.close(), stop_owner(path / "db.sqlite3.belay")))
    tasks = """
        from django.core.exceptions import ObjectDoesNotExist

        def fetch(url):
            return f"Text of {url}"

        def summarize(text):
            if "deleted" in text:
                raise ObjectDoesNotExist
            return text.upper()
    """
    backport = """
        import sys, django_tasks
        INSTALLED_APPS.append("django_tasks")
        sys.modules["django.tasks"] = django_tasks
    """
    settings = (
        backport if django.VERSION < (6, 0) else ""
    ) + '\n        INSTALLED_APPS.remove("django_belay")\n'
    guide.open("django-tasks.md", files={"shop/tasks.py": tasks}, settings=settings, worker=False)
    guide.project.manage("migrate")
    guide.run_rest()
    assert "no issues" in guide.project.manage("check").stdout
    assert guide("result.status, get_job(int(retried.id)).job.max_attempts") == ["READY", 5]

    guide.project.start_worker()
    guide.until(lambda: guide("send_receipt.get_result(result_id).status") == "SUCCESSFUL")
    guide.execute("from shop.tasks import research; handle = get_job(int(research.enqueue('a').id))")
    assert guide("handle.result(60)") == "TEXT OF A"
    assert "download#1" in guide("[step.name for step in handle.steps()]")
    assert "Researching a" in guide.project.manage("belay_jobs", "show", str(guide("handle.id"))).stdout
    guide.execute("handle = get_job(int(research.enqueue('deleted').id))")
    guide.wait_for_state("failed")
    assert guide("handle.refresh().job.attempt") == 1


def test_chunks(guide):
    search_engine = """
        from types import SimpleNamespace

        def bulk(urls):
            return [SimpleNamespace(ok=bool(url), id=f"{url} of {len(urls)}", reason="No URL.") for url in urls]
    """
    guide.open("chunks.md", files={"shop/search_engine.py": search_engine}, worker=False)
    guide.run_next()
    guide.execute("invalid = index.enqueue(url='')")
    guide.project.start_worker()
    [(first,)] = guide.project.sql("SELECT min(id) FROM belay_jobs")
    assert guide(f"get_job({first}).result(60)") == "https://example.com/ of 2"
    state, error = wait_for_error(guide, "invalid")
    assert state in ("ready", "running")
    assert error == "ValueError"


def test_keys(guide):
    models = """
        from django.db import models

        class Article(models.Model):
            indexed = models.IntegerField(default=0)

            def update_search_index(self):
                self.indexed += 1
                self.save()
    """
    jobs = """
        from django_belay import Shared

        @job(unique=Shared(lambda order_id: f"pay-{order_id}", across="kinds"))
        def pay_by_invoice(order_id: int) -> None: ...
    """
    guide.open("keys.md", files={"shop/models.py": models}, jobs=jobs, worker=False)
    guide.execute("article = Article.objects.create(); reindex.enqueue(article.pk)")
    [(delay,)] = guide.project.sql("SELECT ready_at - inserted_at FROM belay_jobs")
    assert delay >= timedelta(seconds=5)
    assert guide("[bill.enqueue(7).duplicate for _ in range(2)]") == [False, True]
    assert guide("[refund.enqueue(*call).duplicate for call in [(7, 'a'), (7, 'b'), (8, 'a')]]") == [
        False,
        True,
        False,
    ]
    assert guide("pay_by_card.enqueue(7) == pay_by_invoice.enqueue(7)") is True
    guide.execute("drafts = [save_draft.enqueue(7, text) for text in ('Hel', 'Hello')]")
    assert guide("drafts[0].refresh().job.input") == {"user_id": 7, "text": "Hello"}
    assert guide("[draft.duplicate for draft in drafts]") == [False, True]
    guide.execute("carts = [reserve_cart.enqueue(7, version) for version in (1, 2)]")
    assert guide("carts[0].refresh().state") == "cancelled"
    guide.execute(
        "turns = [post_entry.enqueue(7, 100), post_entry.enqueue(7, -100), send_statement.enqueue(7)]"
    )
    assert guide("[turn.refresh().state for turn in turns]") == ["ready", "held", "held"]

    guide.execute("handle = reindex.using(debounce=0).enqueue(article.pk)")
    guide.project.start_worker()
    assert guide("handle.result(60), handle.duplicate, Article.objects.get().indexed") == [None, True, 1]

    guide.execute("""
        def is_key_kept(function, argument):
            function.enqueue(argument).result(60)
            return function.enqueue(argument).duplicate
    """)
    assert guide("is_key_kept(bill, 8), is_key_kept(handle_event, 'evt_1')") == [False, True]
    assert guide("warn_low_stock.options.unique.within.total_seconds()") == 3600
    assert guide("carts[1].result(60), turns[-1].result(60)") == [None, None]


def test_queues(guide):
    jobs = """
        @job
        def work(tenant: str = ""): ...

        def body(ctx, call_next):
            wait_for("never")
    """
    guide.open("queues.md", jobs=jobs, settings=WITH_BODIES, worker=False)
    guide.execute("""
        send_receipt.enqueue_many([{"order_id": 7}] * 3)
        work.using(queue="reports").enqueue_many([{}] * 5)
        work.using(queue="imports").enqueue_many([{"tenant": "north"}, {"tenant": "south"}] * 3)
    """)
    guide.project.start_worker()
    running = "SELECT coalesce(input->>'tenant', queue) FROM belay_jobs WHERE state = 'running'"
    guide.until(lambda: len(guide.project.sql(running)) >= 10)
    groups = Counter(group for (group,) in guide.project.sql(running))
    assert groups == {"mail": 2, "reports": 4, "north": 2, "south": 2}

    assert re.search(r"^ai +no +20 +40 .*100.* override", guide.run_next(), re.M)
    assert guide.run_next() == "Queue 'mail' paused.\nQueue 'mail' resumed.\n"
    guide.execute("from django_belay import queues")
    assert guide("[queue.name for queue in queues.list() if queue.is_paused or not queue.in_settings]") == []


def test_rate_limits(guide):
    ai = """
        def complete(prompt):
            return {"text": "Short.", "tokens": 120}
    """
    jobs = """
        @job
        def call(shop: str = ""): ...

        @job(isolation="process")
        def digest():
            return summarize("Long.")["text"]

        @job
        def fetch_shops():
            for shop_id in range(41):
                fetch_orders(shop_id, 1)
    """
    crm = """
        from unittest.mock import Mock

        statuses = [200, 429]

        def put_contact(contact_id):
            from shop.jobs import note

            note(f"put {contact_id}")
            return Mock(status_code=statuses.pop(0) if statuses else 200, headers={"Retry-After": "0"})
    """
    guide.open("rate-limits.md", files={"shop/ai.py": ai, "shop/crm.py": crm}, jobs=jobs, worker=False)
    guide.execute("""
        call.using(queue="mail").enqueue()
        call.using(queue="sms").enqueue_many([{}] * 11)
        call.using(queue="sync").enqueue_many([{"shop": "north"}] * 41 + [{"shop": "south"}])
    """)
    guide.project.start_worker()
    assert guide("digest.enqueue().result(60)") == "Short."
    guide.execute("push_contacts.enqueue([1, 2]).result(60); fetch_shops.enqueue().result(50)")
    assert guide.notes() == ["put 1", "put 2", "put 2"]
    usage = "SELECT sum(count) FROM belay_rate WHERE bucket = %s"
    assert guide.project.sql(
        "SELECT sum(count) FROM belay_rate WHERE strpos(bucket, 'step-tokens:gpt') > 0"
    ) == [(120,)]

    def list_starts(queue, shop=None):
        rows = guide.project.sql("SELECT started_at, input->>'shop' FROM belay_jobs WHERE queue = %s", queue)
        return sorted(started_at for started_at, key in rows if started_at and key == shop)

    guide.until(lambda: list_starts("mail") and list_starts("sms")[9:] and list_starts("sync", "south"))
    assert guide.project.sql(usage, "queue:mail") == [(1,)]
    for starts, allowed, period_s in (list_starts("sms"), 10, 10), (list_starts("sync", "north"), 40, 60):
        assert len(starts) == allowed or starts[allowed] - starts[0] >= timedelta(seconds=period_s)


def test_schedules(guide):
    mail = """
        def send_digest(audience, until):
            from shop.jobs import note

            note(f"{audience} {until.timestamp() % 90} {until.utcoffset()}")
    """
    guide.open("schedules.md", files={"shop/mail.py": mail})
    assert re.fullmatch(r"\S+T0[67]:00:00Z \((Mon|Tue|Wed|Thu|Fri) 08:00 Europe/Berlin\)\n", guide.run_next())
    guide.run_next()
    guide.until(lambda: any(note.startswith("staff ") for note in guide.notes()))
    assert guide("schedules.get('digest').origin, schedules.get('digest').paused") == ["settings", False]

    guide.execute("schedules.put('often', '@every 90s', digest, {'audience': 'staff'})")
    guide.execute(
        "handle = schedules.run_now('digest'); first, second = schedules.next_runs('often', count=2)"
    )
    assert guide("handle.result(60), handle.job.queue, handle.job.priority") == [None, "default", 5]
    assert guide("handle.job.cron_slot, handle.job.cron_name") == [None, "digest"]
    assert guide("first.timestamp() % 90, (second - first).total_seconds()") == [0, 90]

    guide.execute("schedules.put('tick', '@every 1s', digest, {'audience': 'tick'})")
    guide.project.start_worker()  # The first one looks for new schedules only every CRON_INTERVAL.
    guide.until(lambda: any(re.fullmatch(r"tick \d+\.0 0:00:00", note) for note in guide.notes()))


def test_deadlines(guide):
    guide.open("deadlines.md", settings="BELAY['SWEEP_INTERVAL'] = 0.2")
    guide.execute(
        "from django_belay import list_jobs; handle = fulfil.using(deadline=0.5).enqueue(1); job_id = handle.id"
    )
    guide.wait_for_state("cancelled")
    handlers = "[found.job.input['error'] for found in list_jobs(kind='shop.mark_failed')]"
    assert guide.until(lambda: guide(handlers)) == ["deadline"]
    assert guide("handle.retry().code") == "overdue"
    guide.run_rest()
    guide.wait_for_state("awaiting")
    guide.execute("handle.signal('packed')")
    guide.wait_for_state("succeeded")
