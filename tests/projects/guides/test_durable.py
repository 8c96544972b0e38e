"""The guides to steps, waits, child jobs and workflows run as written."""

import re
from textwrap import dedent

from tests.integration.repository.tutorial import blocks
from tests.projects.guides.guide import GUIDES, PLACEHOLDER
from tests.projects.payment_service import IDEMPOTENCY

RESEARCH_STEPS = dedent("""
    from django_belay import Cost, step

    @step(cost=Cost(usd="0.40"))
    def transcribe():
        note("transcribe")

    @step(cost=Cost(usd="0.10"))
    def summarize() -> str:
        return "good" if Path("deployed").exists() else "bad"
""")


def make_steps(*names):
    """Return a module of steps that note their names and positional arguments."""
    template = "@step\ndef {0}(*args, **kwargs):\n    note(' '.join(['{0}', *map(str, args)]))\n"
    return "from django_belay import step\nfrom shop.jobs import note\n" + "".join(
        map(template.format, names)
    )


def get_result(guide, handle="handle"):
    return guide(f"{handle}.result(timeout=60)")


def get_error(guide):
    """Return the name of the exception that ``handle.result()`` raises."""
    guide.execute("""
        try:
            raised = None
            handle.result(timeout=60)
        except Exception as error:
            raised = type(error).__name__
    """)
    return guide("raised")


def get_errors(guide):
    return guide("str(handle.refresh().job.errors)")


def test_steps(guide):
    files = {
        "shop/models.py": """
            from django.db import models

            class Invoice(models.Model):
                order_id = models.IntegerField()
        """,
        "shop/ai.py": """
            from shop.jobs import Path, note

            def transcribe(url):
                note(url)
                return f"text of {url}"

            def summarize(text):
                Path("available").stat()
                return text.upper()
        """,
        "shop/idempotency.py": IDEMPOTENCY,
        "shop/payments.py": """
            from django_belay import current_step
            from django_belay.exceptions import RetryAfter
            from shop.idempotency import remember
            from shop.jobs import note

            class AlreadyRefunded(Exception):
                pass

            def charge(order_id, idempotency_key):
                note(idempotency_key)
                raise ConnectionError(remember(idempotency_key, "500")[0])

            def refund(order_id, idempotency_key):
                if current_step().attempt == 1:  # The operation has not begun, so the key has no answer yet.
                    raise RetryAfter("0")
                raise AlreadyRefunded(remember(idempotency_key, "400")[0])
        """,
        "shop/importer.py": """
            from shop.jobs import note

            def import_file(path):
                note(path)
        """,
        "inbox/a.csv": "",
    }
    jobs = """
        @job
        def pay_and_resume(ctx):
            pay(1)
            import_directory(ctx, "inbox")
            ctx.sleep("pause", 0.1)

        @job
        def refund_once():
            try:
                refund(1)
            except payments.AlreadyRefunded:
                return "refunded"
    """
    guide.open("steps.md", files=files, jobs=jobs)
    guide.execute("handle = research.using(max_attempts=1).enqueue(['a', 'b'])")
    guide.wait_for_state("failed")
    guide.project.write("available")
    guide.execute("handle.retry()")
    assert get_result(guide) == ["TEXT OF A", "TEXT OF B"]
    assert guide.notes() == ["a", "b"]

    # The three attempts have one key, and the run after the sleep repeats nothing.
    guide.execute("handle, refunding = pay_and_resume.enqueue(), refund_once.enqueue()")
    get_result(guide)
    key = guide.notes()[2]
    assert guide.notes()[2:] == [key, key, key, "inbox/a.csv"]
    assert guide("Invoice.objects.count()") == 1
    assert guide("handle.refresh().job.errors") == []

    assert get_result(guide, "refunding") == "refunded"
    assert "RetryAfter on attempt 1 of 3; retrying in 0.0 s" in guide.project.log()
    assert "AlreadyRefunded on attempt 2 of 3; retrying" not in guide.project.log()


def open_undo_guide(guide, jobs=""):
    files = {
        "shop/payments.py": """
            from shop.jobs import note

            class CardDeclined(Exception):
                pass

            def charge(order_id, idempotency_key):
                note(f"charge {order_id}")
                if order_id == 1:
                    raise CardDeclined
                return f"payment for {order_id}"

            def refund(payment_id, idempotency_key):
                note(f"refund {payment_id}")
        """,
        "shop/warehouse.py": """
            from shop.jobs import Path, note

            class OutOfStock(Exception):
                pass

            def ship(order_id):
                if order_id == 2:
                    raise OutOfStock
                Path(f"available-{order_id}").stat()
                note(f"ship {order_id}")
        """,
    }
    settings = "BELAY.update(SWEEP_INTERVAL=0.2, MAX_ATTEMPTS=2, BACKOFF=[0], STEP_DEFAULTS={'backoff': [0]})"
    guide.open("undo.md", files=files, jobs=jobs, settings=settings)


def test_undo(guide):
    open_undo_guide(guide)
    for order in (1, 2):  # The first is declined, and the second is out of stock.
        guide.execute(f"handle = fulfill.enqueue({order})")
        assert get_error(guide) == "JobFailed"
    guide.until(lambda: "refund payment for 2" in guide.notes())
    assert guide.notes() == ["charge 1", "charge 2", "refund payment for 2"]

    guide.execute("handle = fulfill.enqueue(3)")
    guide.wait_for_state("paused")
    assert guide("fulfill.enqueue(3).id == handle.id")
    guide.project.write("available-3")
    guide.project.manage("belay_jobs", "unfreeze", "--auto-frozen")
    get_result(guide)
    assert guide.notes()[3:] == ["charge 3", "ship 3"]

    guide.execute("handle = fulfill.enqueue(4); job_id = handle.id")
    guide.wait_for_state("paused")
    guide.run_next()
    guide.until(lambda: guide.notes()[5:] == ["charge 4", "refund payment for 4"])


def test_cancelled_job_is_undone_and_run_again(guide):
    jobs = """
        @job
        def charge_all(ctx, order_ids):
            for order_id in order_ids:
                charge(order_id)
            ctx.wait_signal("delivered")
    """
    open_undo_guide(guide, jobs)
    guide.execute("handle = charge_all.enqueue([5, 6]); job_id = handle.id")
    guide.wait_for_state("awaiting")
    guide.run_next()
    assert guide("handle.refresh().state") == "cancelled"
    guide.until(lambda: len(guide.notes()) == 4)
    assert guide.notes() == ["charge 5", "charge 6", "refund payment for 6", "refund payment for 5"]

    assert not guide("handle.retry().done")
    guide.execute("fork = handle.fork()")
    guide.wait_for_state("awaiting", "fork")
    assert guide.notes()[4:] == ["charge 5", "charge 6"]
    guide.execute("fork.cancel('Too large.', interrupt=True)")
    assert guide("fork.refresh().job.errors[-1]['reason']") == "Too large."
    guide.until(lambda: len(guide.notes()) == 8)

    guide.execute("handle = deliver.enqueue(7); handle.signal('delivered')")
    guide.wait_for_state("awaiting")
    guide.execute("handle.cancel()")
    # The cleanup of a later job shows that a sweep has seen this one.
    guide.execute("later = deliver.enqueue(8)")
    guide.wait_for_state("awaiting", "later")
    guide.execute("later.cancel()")
    guide.until(lambda: "refund payment for 8" in guide.notes())
    guide.execute("handle.retry(); handle.signal('reviewed')")
    get_result(guide)
    assert guide.notes()[8:] == ["charge 7", "charge 8", "refund payment for 8"]


def test_concurrency(guide):
    # No request returns until more of them are open than the jobs of the default CONCURRENCY could make.
    httpx = """
        import asyncio, contextlib, types

        everyone = asyncio.Barrier(102)

        class AsyncClient(contextlib.AsyncExitStack):
            async def get(self, url):
                await everyone.wait()
                return types.SimpleNamespace(text=url.upper())
    """
    jobs = """
        @job
        def resize_and_resume(ctx):
            resize_all([1, 2, 3])
            ctx.sleep("pause", 0.1)
    """
    guide.open("concurrency.md", files={"httpx.py": httpx, "shop/steps.py": make_steps("resize")}, jobs=jobs)
    guide.execute("""
        from asgiref.sync import async_to_sync
        handles = fetch.enqueue_many([{"urls": ["a"]}] * 100).handles()
        handles.append(async_to_sync(fetch.aenqueue)(["b", "c"]))
    """)
    assert guide("[handle.result(60) for handle in handles]") == [["A"]] * 100 + [["B", "C"]]
    assert guide("len(handles[0].steps()), len(handles[-1].steps())") == [1, 2]

    get_result(guide, "resize_and_resume.enqueue()")
    assert sorted(guide.notes()) == ["resize 1", "resize 2", "resize 3"]


def test_replay_rules(guide):
    files = {
        "shop/models.py": """
            from django.db import models

            class Order(models.Model):
                paid = models.BooleanField(default=False)

                class Meta:
                    ordering = ["pk"]
        """,
        "shop/supplier.py": "def fetch(url): return b'1.50'",
        "shop/steps.py": """
            from django.core.files.storage import default_storage
            from django_belay import step
            from shop.jobs import Path, note
            from shop.models import Order

            def connect():
                if Path("outage").exists():
                    raise ConnectionError

            @step
            def charge(order_id):
                if order_id == 2:
                    connect()
                note(f"charge {order_id}")
                Order.objects.filter(pk=order_id).update(paid=True)

            @step
            def download(url, directory):
                pass

            @step
            def import_prices(name):
                connect()
                with default_storage.open(name) as file:
                    note(file.read().decode())
        """,
    }
    # The mistakes that the page describes.
    jobs = """
        from tempfile import TemporaryDirectory

        @job
        def collect_wrong():
            for order in Order.objects.filter(paid=False):
                charge(order.pk)

        @job
        def update_prices_wrong(url):
            from shop.steps import download

            with TemporaryDirectory() as directory:
                download(url, directory)
                import_prices(directory)
    """
    settings = "MEDIA_ROOT = BASE_DIR / 'media'"
    guide.open("../explanation/replay-rules.md", files=files, jobs=jobs, settings=settings)

    def retry_after_outage(function, arguments=""):
        guide.project.write("outage")
        guide.execute(f"handle = {function}.using(max_attempts=1).enqueue({arguments})")
        guide.wait_for_state("failed")
        (guide.project.path / "outage").unlink()
        guide.execute("handle.retry()")
        guide.until(lambda: guide("handle.refresh().state") not in ("ready", "running"))
        return guide("handle.state")

    guide.execute("Order.objects.bulk_create([Order(), Order()])")
    assert retry_after_outage("collect_wrong") == "paused"
    assert "StepMismatch" in get_errors(guide)
    guide.execute("Order.objects.update(paid=False)")
    assert retry_after_outage("collect") == "succeeded"
    assert guide.notes() == ["charge 1", "charge 1", "charge 2"]

    assert retry_after_outage("update_prices_wrong", "'url'") == "paused"
    assert "StepMismatch" in get_errors(guide)
    assert retry_after_outage("update_prices", "'url'") == "succeeded"
    assert guide.notes()[3:] == ["1.50"]


def test_budgets(guide):
    ai = """
        from shop.jobs import note

        def transcribe(url):
            note("transcribe")
            return "text"

        def complete(prompt):
            note("complete")
            return {"text": "summary", "tokens": 150_000}
    """
    jobs = """
        @job
        def delegate(ctx):
            return ctx.call(research, "url")

        @job(isolation="process")
        def transcribe_twice():
            return [transcribe_for(7, url) for url in "ab"]
    """
    guide.open("budgets.md", files={"shop/ai.py": ai}, jobs=jobs)
    guide.run_next()
    assert get_error(guide) == "BudgetExceeded"
    assert guide("[(float(step.usd), step.tokens) for step in handle.steps()]") == [[0.4, 0], [0, 150_000]]
    job_id = guide("handle.id")

    guide.execute("handle = delegate.using(budget=Budget(usd='0.30', include_children=False)).enqueue()")
    assert get_result(guide) == "summary"
    guide.execute("handle = delegate.using(budget=Budget(usd='0.30')).enqueue()")
    assert get_error(guide) == "BudgetExceeded"

    guide.run_next()
    guide.project.manage(
        "belay_jobs", "retry", str(job_id), "--budget-usd", "10", "--budget-tokens", "500000"
    )
    assert get_result(guide) == get_result(guide, f"get_job({job_id})") == "summary"
    assert guide.notes() == ["transcribe", "complete"] * 3

    guide.execute("from django_belay import rates; rates.put('plan', key=7, usd='0.10')")
    guide.execute("handle = transcribe_twice.enqueue()")
    guide.until(lambda: guide("rates.get_usage('plan', key=7).usd_micros") == 400_000)
    guide.run_next()
    assert get_result(guide) == ["text", "text"]


def test_changing_code(guide):
    project = guide.project
    old_jobs = """
        from shop.steps import charge

        @job(max_attempts=1)
        def fulfill(ctx, order_id: int):
            charge(order_id)
            ctx.wait_signal("packed")
    """
    jobs = """
        @job
        def research(ctx):
            transcribe()
            summarize()
            ctx.wait_signal("approval", timeout=3600)
    """
    files = {"shop/steps.py": make_steps("charge", "check_fraud")}
    guide.open("changing-code.md", files=files, jobs=RESEARCH_STEPS + dedent(jobs), worker=False)
    source = (project.path / "shop/jobs.py").read_text()
    last_call = "    charge(order_id)\n"
    guarded = source.replace("fulfill(order_id", "fulfill(ctx, order_id")
    guarded = guarded.replace(last_call, f'{last_call}    ctx.wait_signal("packed")\n')
    difference, report = (
        block.text for block in blocks(GUIDES / "changing-code.md") if block.language == "text"
    )
    project.write_jobs(old_jobs)
    guide.execute("handle = fulfill.using(max_attempts=1).enqueue(1)")
    project.work()

    project.write("shop/jobs.py", guarded.replace('patched("fraud-check")', "True"))
    checked = project.manage("belay_replay", "--unfinished", check=False)
    assert checked.returncode == 3
    assert checked.stdout.startswith(difference.replace(PLACEHOLDER, str(guide("handle.id"))).strip() + "\n")
    project.write("shop/jobs.py", guarded)
    assert guide.run_next() == "The code matches 1 job.\n"

    project.write("shop/jobs.py", guarded.replace('patched("fraud-check")', "True"))
    guide.execute("handle.signal('packed')")
    project.work()
    assert guide("handle.refresh().state") == "paused"

    project.write("shop/jobs.py", guarded)
    project.start_worker()
    guide.run_next()
    get_result(guide)
    guide.execute("handle = fulfill.enqueue(2)")
    guide.wait_for_state("awaiting")
    assert guide.notes() == ["charge 1", "check_fraud 2", "charge 2"]

    guide.execute("handle = research.enqueue()")
    guide.wait_for_state("awaiting")
    guide.job_id = guide("handle.id")
    expected = re.sub("until .*", "", report.replace(PLACEHOLDER, str(guide.job_id)))
    assert re.sub("until .*", "", guide.run_rest()) == expected


def test_repairing_a_forgotten_guard(guide):
    project = guide.project
    guide.open("changing-code.md", files={"shop/steps.py": make_steps("charge", "check_fraud")}, worker=False)
    repaired = (project.path / "shop/jobs.py").read_text()
    for plan, condition in enumerate(["False", "True", "not next_call_was(charge)"]):
        project.write("shop/jobs.py", repaired.replace("not next_call_was(charge)", condition))
        guide.execute(f"renew.enqueue({plan})")
        project.work()
    assert guide.notes() == ["charge 0", "check_fraud 1", "charge 1", "check_fraud 2", "charge 2"]
    assert guide.run_next() == "The code matches 3 jobs.\n"
    guide.remaining.clear()  # test_changing_code() runs the other blocks.


def test_forks(guide):
    jobs = """
        @job
        def research():
            transcribe()
            return summarize()

        @step
        def release():
            note("release")

        @step(undo=release)
        def hold():
            note("hold")

        @step(undo=release)
        def charge():
            note("charge")

        @step(max_attempts=1)
        def pay_host():
            Path("repaired").read_text()
            note("pay host")

        @job(give_up_on=FileNotFoundError)
        def stay(ctx):
            hold()
            charge()
            ctx.withdraw_undo(charge)
            pay_host()
    """
    guide.open("forks.md", jobs=RESEARCH_STEPS + dedent(jobs))
    guide.execute("handle = research.enqueue()")
    assert get_result(guide) == "bad"
    guide.job_id = guide("handle.id")

    guide.project.write("deployed")
    (fork_id,) = re.findall(r"as job (\d+)", guide.run_next())
    guide.run_next()
    shown = guide.project.manage("belay_jobs", "show", str(guide.job_id)).stdout
    assert re.search("transcribe#1.*summarize#2", shown, re.S)
    for fork in (f"get_job({fork_id})", "fork"):
        assert get_result(guide, fork) == "good"
        assert guide(f"{fork}.refresh().job.spent_usd_micros") == 100_000
        assert guide(f"{fork}.job.budget_usd_micros") == 5_000_000
    assert get_result(guide) == "bad"
    assert guide.notes() == ["transcribe"]

    guide.execute("handle = stay.enqueue()")
    guide.until(lambda: "release" in guide.notes())
    guide.job_id = guide("handle.id")
    guide.project.write("repaired")
    (fork_id,) = re.findall(r"as job (\d+)", guide.run_next())
    get_result(guide, f"get_job({fork_id})")
    assert guide.notes()[1:] == ["hold", "charge", "release", "pay host"]


def open_signals_guide(guide, jobs=""):
    steps = make_steps("is_delivered", "publish", "report_delay", "ship", "submit")
    steps += "@step\ndef answer(room, text): return f'{text}, room {room}'"
    guide.open("signals.md", files={"shop/steps.py": steps}, jobs=jobs)
    assert len(guide.remaining) == 2


def test_signals(guide):
    jobs = """
        @job
        def track_briefly(ctx):
            from unittest import mock

            durations = [timedelta(seconds=2), *[timedelta(seconds=0.5)] * 100]
            with mock.patch("shop.jobs.timedelta", side_effect=durations):
                return track(ctx, 11)
    """
    open_signals_guide(guide, jobs)
    del guide.remaining[1]  # test_messages() runs it.
    guide.execute("handle = transcode.enqueue(6); job_id, url = handle.id, '/media/6.mp4'")
    guide.wait_for_state("awaiting")
    guide.run_next()
    get_result(guide)
    assert guide.notes() == ["submit 6", "publish 6 /media/6.mp4"]

    guide.execute("handle = transcode.enqueue(7)")
    guide.wait_for_state("awaiting")
    guide.execute("handle.reschedule(timedelta(0))")  # Time out the wait.
    guide.until(lambda: "report_delay 7" in guide.notes())
    guide.project.manage(
        "belay_signal", "send", str(guide("handle.id")), "encoded", '{"url": "/media/7.mp4"}'
    )
    get_result(guide)
    assert guide.notes()[2:] == ["submit 7", "report_delay 7", "publish 7 /media/7.mp4"]

    guide.execute("handle = track.enqueue(8)")
    guide.until(lambda: guide("handle.refresh().job.ready_at >= handle.job.inserted_at + timedelta(hours=1)"))

    guide.execute("paid, withdrawn = fulfill.enqueue(9), fulfill.enqueue(10)")
    guide.wait_for_state("awaiting", "paid")
    guide.execute("""
        paid.signal("paid", {"reference": "A1"})
        withdrawn.signal("withdrawn")
        withdrawn.signal("paid", {"reference": "A2"})
    """)
    get_result(guide, "paid")
    get_result(guide, "withdrawn")
    assert guide.notes()[5:] == ["is_delivered 8", "ship 9 A1"]

    # The deadline passes although every sleep starts a new run.
    assert get_result(guide, "track_briefly.enqueue()") is False


def test_messages(guide):
    open_signals_guide(guide)
    del guide.remaining[0]  # test_signals() runs it.
    guide.run_next()
    assert guide("receipt.reply()") == "Hello, room 7"
    guide.execute("from django_belay import client")
    assert guide("[client.send('chat:7', 'Hello', key='request-1').duplicate for _ in range(2)]") == [
        False,
        True,
    ]

    # The continuation receives the last of these messages.
    guide.execute("""
        first = client.find("chat:7")
        receipts = [client.send("chat:7", str(number)) for number in range(3, 102)]
    """)
    assert guide("receipts[-1].reply(timeout=60)") == "101, room 7"
    guide.execute("handle = client.find('chat:7')")
    assert guide("handle.id") != guide("first.id")

    # Rescheduling times out the wait, once the job has parked.
    guide.execute("from datetime import timedelta")
    guide.until(lambda: guide("handle.reschedule(timedelta(0)).state") == "succeeded")
    assert get_result(guide) == 101


def test_child_jobs(guide):
    files = {
        "shop/steps.py": make_steps("charge"),
        "shop/pricing.py": """
            from decimal import Decimal

            def total(order_id):
                return {7: Decimal("9.90"), 8: Decimal("0.20")}[order_id]
        """,
    }
    jobs = """
        from datetime import timedelta

        @job
        def delegate(ctx):
            ctx.call(quote.using(run_after=timedelta(hours=1)), 1)
    """
    guide.open("child-jobs.md", files=files, jobs=jobs, settings="BELAY['MAX_ATTEMPTS'] = 1")
    get_result(guide, "checkout.enqueue(7)")
    assert guide.notes() == ["charge 7 9.90"]

    assert guide("str(quote_all.enqueue([7, 8]).result(timeout=60))") == "10.10"
    guide.execute("handle = quote_all.enqueue([7, 9])")
    assert get_error(guide) == "JobFailed"
    assert "ChildrenFailed" in guide("str(handle.refresh().job.errors)")
    (failed_id,) = get_result(guide, "find_failed_quotes.enqueue([7, 9])")
    assert guide(f"get_job({failed_id}).job.input") == {"order_id": 9}

    guide.execute("handle = delegate.enqueue()")
    guide.wait_for_state("awaiting")
    guide.execute("handle.cancel('No longer needed.', tree=True)")
    family = "SELECT state FROM belay_jobs WHERE %s IN (id, parent_id)"
    assert guide.project.sql(family, guide("handle.id")) == [("cancelled",)] * 2


def test_workflows(guide):
    jobs = """
        @job(max_attempts=1)
        def fetch(url: str):
            wait_for("requested")
            Path("available").stat()
            return [" 1.50 "]

        @job
        def publish():
            return "published"

        @job
        def report():
            return "reported"
    """
    guide.open("workflows.md", jobs=jobs)
    guide.run_next()
    assert guide("handle.status().counts['held']") == 3
    guide.project.write("requested")
    states = {"fetch": "failed", "clean": "cancelled", "publish": "cancelled", "report": "succeeded"}
    assert guide("handle.wait(timeout=60).states") == states

    guide.project.write("available")
    guide.execute("handle.retry_failed(); workflow_id = handle.id")
    guide.run_next()
    results = {"fetch": [" 1.50 "], "clean": ["1.50"], "publish": "published", "report": "reported"}
    assert guide("handle.results()") == results

    assert get_result(guide, "start_newsletter([1, 2, 3]).on_complete") == "Sent 3 of 3 emails."
