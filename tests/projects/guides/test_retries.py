"""The guide to retries runs as written."""

from textwrap import dedent

from tests.projects.guides.jobs_helpers import WITH_BODIES, wait_for_error

# The modules that the page imports.
ERRORS = """
    class PaymentError(Exception): ...
    class CardDeclined(PaymentError): ...
"""
WAREHOUSE = """
    calls = []

    def reserve(order_id):
        calls.append(order_id)
        raise ConnectionError
"""
STEPS = """
    from django_belay import step
    from shop import warehouse
    from shop.jobs import note

    @step
    def pay(order_id):
        note(f"pay {order_id}")

    @step
    def reserve(order_id):
        warehouse.reserve(order_id)

    @step
    def refund(order_id):
        note(f"refund {order_id}")
"""
CRM = """
    import httpx2 as httpx

    def put_contact(status):
        request = httpx.Request("PUT", "https://crm.example")
        return httpx.Response(status, headers={"Retry-After": "3600"}, request=request)
"""
BODY = """
    def body(ctx, call_next):
        if ctx.kind == "shop.notify_support":
            note(sorted(ctx.job.input.items()))
        elif ctx.attempt == 1 and ctx.kind in ("shop.charge", "shop.ship"):
            raise [PaymentError, CardDeclined, KeyError, ValueError][ctx.job.input["order_id"]]("No.")
        return call_next(ctx)
"""


def open_page(guide, *, jobs="", runs_block=False):
    """Open the page for one test, which may run the page's block that retries a job."""
    files = {
        "shop/errors.py": ERRORS,
        "shop/warehouse.py": WAREHOUSE,
        "shop/steps.py": STEPS,
        "shop/crm.py": CRM,
    }
    guide.open(
        "retries.md", files=files, jobs=dedent(BODY) + dedent(jobs), settings=WITH_BODIES, worker=False
    )
    assert len(guide.remaining) == 1
    if not runs_block:
        guide.remaining.clear()


def test_job_attempts_and_step_attempts_combine(guide):
    jobs = """
        from django_belay import step
        from shop import warehouse

        @job
        def fulfill(order_id):
            reserve(order_id)

        @job(max_attempts=4)
        def step_gives_up(order_id):
            step(give_up_on=ConnectionError)(warehouse.reserve)(order_id)

        @job(give_up_on=ConnectionError)
        def job_gives_up(order_id):
            reserve(order_id)
    """
    open_page(guide, jobs=jobs)
    guide.execute("""
        from django_belay.testing import drain

        def count_calls(function):
            warehouse.calls.clear()
            handle = function.enqueue(7)
            drain(with_scheduled=True)
            assert handle.refresh().state == "failed"
            return len(warehouse.calls)

        variants = [fulfill.using(max_attempts=attempts) for attempts in (4, 20, 1)]
    """)
    assert guide("[count_calls(one) for one in variants]") == [6, 22, 1]
    assert guide("count_calls(step_gives_up), count_calls(job_gives_up)") == [4, 1]


def test_http_status_decides_the_retry(guide):
    open_page(guide)
    guide.execute("""
        from django_belay.testing import drain

        pushes = [push_contact.enqueue(status) for status in (400, 429, 503)]
        drain(limit=3)
        _, limited, _ = pushes = [handle.refresh().job for handle in pushes]
    """)
    assert guide("[push.state for push in pushes]") == ["failed", "ready", "ready"]
    assert guide("(limited.ready_at - limited.inserted_at).total_seconds()") >= 3600


def test_only_listed_errors_are_retried(guide):
    open_page(guide)
    guide.project.start_worker()
    guide.execute("retried, declined, unlisted = (charge.enqueue(order_id) for order_id in range(3))")
    assert wait_for_error(guide, "declined") == ["failed", "shop.errors.CardDeclined"]
    assert wait_for_error(guide, "unlisted") == ["failed", "KeyError"]
    outcome = guide("retried.result(60), retried.refresh().job.attempt, retried.job.max_attempts")
    assert outcome == [None, 2, 8]


def test_final_failure_is_reported_and_retried_manually(guide):
    open_page(guide, runs_block=True)
    guide.project.start_worker()
    guide.execute("shipment = ship.using(max_attempts=1).enqueue(3)")
    guide.until(guide.notes)
    assert guide.notes() == [str([("error", "No."), ("job_id", guide("shipment.id")), ("kind", "shop.ship")])]

    guide.execute("job_id = shipment.id")
    guide.run_next()
    assert guide("shipment.result(60), shipment.refresh().job.attempt") == [None, 2]


def test_job_that_refunds_in_a_handler_is_not_retried(guide):
    open_page(guide)
    guide.execute("""
        from django_belay.testing import drain

        handle = fulfill_wrong.enqueue(3)
        drain(with_scheduled=True)
    """)
    assert guide("handle.refresh().state, handle.job.attempt") == ["failed", 1]
    assert guide.notes() == ["pay 3", "refund 3"]


def test_job_whose_handler_called_a_step_is_finished(guide):
    jobs = """
        from django_belay import step

        @job
        def deliver(ctx):
            step(note)("packed")
            try:
                return 1 / (ctx.attempt - 1)
            except ZeroDivisionError:
                step(note)("error")
                raise
    """
    open_page(guide, jobs=jobs, runs_block=True)
    guide.project.start_worker()
    guide.execute("delivery = deliver.enqueue(); job_id = delivery.id")
    guide.wait_for_state("failed", "delivery")
    guide.run_next()
    assert (guide("delivery.result(60)"), guide.notes()) == (1, ["packed", "error"])


def test_only_give_up_on_undoes_work(guide):
    jobs = """
        from django_belay import step

        @step
        def repay(name):
            note(f"refund {name}")

        @step(undo=repay)
        def take(name):
            pass

        @job(retry_on=ConnectionError, give_up_on=LookupError)
        def order(name):
            take(name)
            try:
                if name == "handler":
                    return Path("repaired").read_text()
                raise LookupError if name == "listed" else NameError
            except FileNotFoundError:
                step(note)("delayed")
                raise
    """
    open_page(guide, jobs=jobs)
    guide.execute("""
        from django_belay.testing import drain

        orders = [order.enqueue(name) for name in ("listed", "unlisted", "handler")]
        drain(with_scheduled=True)
    """)
    states = "[handle.refresh().state for handle in orders]"
    assert guide(states) == ["failed", "paused", "paused"]
    guide.project.write("repaired")
    guide.project.manage("belay_jobs", "retry", str(guide("orders[2].id")))
    guide.execute("drain(with_scheduled=True)")
    assert guide(states) == ["failed", "paused", "succeeded"]
    assert sorted(guide.notes()) == ["delayed", "refund listed"]


def test_job_outlasts_an_outage(guide):
    open_page(guide)
    guide.execute("""
        from django_belay.testing import drain

        handle = sync_contact.enqueue(503)
        drain(with_scheduled=True)
        row = handle.refresh().job
    """)
    assert guide("row.state, round((row.finished_at - row.inserted_at).total_seconds() / 60)") == [
        "failed",
        360,
    ]
