"""The recipes in docs/patterns/ run as written, and survive a worker that is killed in the middle."""

import json
from contextlib import closing
from datetime import datetime, timedelta

import pytest

from tests.projects.patterns_site import Site
from tests.projects.project import Project, temporary_project


@pytest.fixture(scope="module", params=["postgres", pytest.param("journal", marks=pytest.mark.release)])
def shared_site(request, tmp_path_factory, postgres_server):
    with temporary_project(tmp_path_factory.mktemp("patterns"), postgres_server, request.param) as project:
        site = Site(project)
        yield site
        site.close()


@pytest.fixture
def site(shared_site):
    shared_site.reset()
    yield shared_site
    shared_site.recover()


@pytest.mark.merge
def test_saga_compensates_after_a_failure(site):
    site.hold("release hotel")
    trip = site("book_trip.enqueue(1, ['flight', 'hotel', 'opera', 'car']).id")
    site.wait_for("release hotel")
    site.kill_worker()
    site.start_worker()
    site.wait_for_state(trip, "failed")
    site.wait_for("release flight")
    assert site.requests() == [
        *["reserve flight", "reserve hotel", "reserve opera"],
        *["release hotel", "release hotel", "release flight"],
    ]
    assert "SoldOut" in site(f"get_job({trip}).job.errors[-1]['type']")


@pytest.mark.merge
def test_saga_compensates_after_a_cancellation(site):
    site.hold("reserve car", "release hotel")
    waiting = site("book_trip.enqueue(1, ['flight', 'hotel']).id")
    site.wait_for_state(waiting, "awaiting")
    running = site("book_trip.enqueue(2, ['ferry', 'car', 'tent']).id")
    site.wait_for("reserve car")
    site(f"get_job({waiting}).cancel(), get_job({running}).cancel()")
    site.wait_for("release hotel")
    site.kill_worker()
    site.start_worker()
    site.wait_for("release flight", "release ferry")
    site.wait_until_idle()
    assert site.requests("flight", "hotel") == [
        *["reserve flight", "reserve hotel"],
        *["release hotel", "release hotel", "release flight"],
    ]
    assert site.requests("ferry", "car", "tent") == [
        *["reserve ferry", "reserve car"],
        *["release car", "release ferry"],
    ]
    assert site(f"get_job({waiting}).state, get_job({running}).state") == ["cancelled", "cancelled"]


def test_saga_finishes_compensating_if_it_is_cancelled_meanwhile(site):
    site.hold("release hotel")
    trip = site("book_trip.enqueue(1, ['flight', 'hotel', 'opera']).id")
    site.wait_for("release hotel")
    site(f"get_job({trip}).cancel()")
    site.hold()
    site.wait_for("release flight")
    site.wait_until_idle()
    assert site.requests("release") == ["release hotel", "release flight"]


def test_saga_compensates_only_without_a_confirmation(site):
    confirmed = site("book_trip.enqueue(1, ['flight']).id")
    abandoned = site("book_trip.enqueue(2, ['ferry']).id")
    site.wait_until_idle()
    site(f"get_job({confirmed}).signal('confirmed')")
    site.wait_for_state(confirmed, "succeeded")
    site.wait_until_idle()
    errors = site("client.list_jobs(kind='trips.send_itinerary')[0].job.errors")
    assert errors[0]["type"] == "ConnectionRefusedError"
    site.advance(days=1)
    site.wait_for_state(abandoned, "failed")
    site.wait_for("release ferry")
    assert site(f"len(get_job({abandoned}).job.errors)") == 1
    assert site.requests("flight") == ["reserve flight"]
    assert site.requests("ferry") == ["reserve ferry", "release ferry"]


def test_saga_undoes_the_work_of_child_jobs_once_they_have_stopped(site):
    site.hold("issue eve")
    issued = site("book_tour.enqueue(1, ['ann']).id")
    site.wait_until_idle()
    issuing = site("book_tour.enqueue(2, ['bob', 'eve']).id")
    site.wait_for("issue bob", "issue eve")
    site(f"get_job({issued}).cancel(tree=True).done, get_job({issuing}).cancel(tree=True).done")
    site.until(lambda: site.requests("release") == ["release coach"])
    assert site.requests("void") == ["void 1"]
    site.hold()
    site.until(lambda: site.requests("release") == ["release coach"] * 2)
    site.wait_until_idle()
    assert site.requests("void") == ["void 1", "void 2"]
    shown = [site.project.manage("belay_jobs", "show", str(pk)).stdout for pk in (issued, issuing)]
    assert not any("had finished" in " ".join(text.split()) for text in shown)
    assert "stays" not in "".join(shown)


def test_payment_with_a_deadline(site):
    def pay(pk):
        site(f"record_payment(Order.objects.get(pk={pk}), 'payment {pk}')")

    site("check_out(Order.objects.create(pk=1))")
    site.wait_until_idle()
    site.advance(minutes=30)
    site("[check_out(Order.objects.create(pk=pk)) for pk in (2, 3, 4)]")
    site.wait_until_idle()
    site.hold("refund payment 1")
    pay(1)
    site.wait_for("refund payment 1")
    site.kill_worker()
    site.advance(minutes=20)
    pay(2)
    site.advance(minutes=11)
    pay(2)  # The provider repeats its webhook.
    pay(3)
    site.start_worker()
    site.wait_until_idle()
    site.advance(days=3)
    site.wait_until_idle()
    pay(2)
    orders = "Order.objects.order_by('pk')"
    assert site(f"[order.status for order in {orders}]") == ["expired", "paid", "expired", "expired"]
    assert site(f"[get_job(order.job_id).state for order in {orders}]") == ["succeeded"] * 4
    assert sorted(site.requests()) == ["refund payment 1", "refund payment 1 (same key)", "refund payment 3"]


def test_reminder_while_waiting(site):
    ann, bob = site("[request_signature.enqueue(name).id for name in ('ann', 'bob')]")
    site.wait_until_idle()
    site.advance(days=2)
    site.wait_until_idle()
    site.advance(days=1)
    site.kill_worker()
    site(f"get_job({ann}).signal('signed')")
    site.start_worker()
    site.wait_until_idle()
    assert site.requests("bob") == ["bob: Please sign", "bob: Reminder"]
    for days in (1, 2):
        site.advance(days=days)
        site.wait_until_idle()
    assert site(f"get_job({ann}).result(0), get_job({bob}).result(0)") == [True, False]
    assert site.requests("ann") == ["ann: Please sign", "ann: Reminder", "ann: Thank you"]
    assert site.requests("bob") == ["bob: Please sign", "bob: Reminder", "bob: Last reminder"]
    assert site(f"get_job({bob}).signal('signed'), get_job({bob}).state") == [[], "succeeded"]


def test_subscription(site):
    site("subscribe(1, 'basic')")
    site.wait_until_idle()
    site("subscribe(1, 'duplicate')")
    site.hold("charge plus")
    site.advance(days=20)
    site("change_plan(1, 'plus')")
    site.wait_until_idle()
    assert site.requests() == ["charge basic"]
    site.advance(days=10)
    site.wait_for("charge plus")
    site.kill_worker()
    site("change_plan(1, 'team'), change_plan(1, 'pro')")
    site.start_worker()  # While the service still knows the key.
    site.wait_for("charge plus (same key)")
    site.wait_until_idle()
    site.kill_worker()
    site.advance(days=30)
    site("change_plan(1, 'max')")  # After the third renewal was due.
    site.start_worker()
    site.wait_until_idle()
    site.advance(days=30)
    site.wait_until_idle()
    assert (
        site("[step.name for step in client.find('subscription:1').steps() if 'charge' in step.name]") == []
    )
    site("unsubscribe(1)")
    site.advance(days=30)
    site.wait_until_idle()
    assert site("client.find('subscription:1').state") == "cancelled"
    assert site.requests() == [
        "charge basic",
        *["charge plus", "charge plus (same key)"],
        "charge pro",
        "charge max",
    ]


def test_subscription_fails_after_three_declines_and_can_start_again(site):
    site.project.write("declined", "2")
    site("subscribe(2, 'basic')")
    for _ in range(2):
        site.wait_until_idle()
        site.advance(days=1)
    site.wait_until_idle()
    assert site("client.find('subscription:2').state") == "failed"
    site.project.write("declined")
    site("subscribe(2, 'basic')")
    site.wait_until_idle()
    assert site.requests() == [*["decline basic"] * 3, "charge basic"]


def test_subscription_tries_a_declined_card_with_a_new_key(site):
    site.project.write("declined", "4")
    site("subscribe(4, 'basic')")
    site.wait_until_idle()
    site.project.write("declined")
    site.advance(days=1)
    site.wait_for("charge basic")
    site.wait_until_idle()
    # The service may remember a key for longer than a day, so the second try must not depend on its expiry.
    keys = [json.loads(line)[0] for line in (site.project.path / "keys").read_text().splitlines()]
    assert (site.requests(), len(set(keys))) == (["decline basic", "charge basic"], 2)


def test_subscription_ends_if_it_is_cancelled_during_a_charge(site):
    site.hold("charge basic")
    site("subscribe(3, 'basic')")
    site.wait_for("charge basic")
    site("unsubscribe(3)")
    site.hold()
    site.wait_until_idle()
    assert site("client.find('subscription:3').state") == "cancelled"


def test_chat_session(site):
    def say(text, wait=True):
        return site(f"say({str(text)!r}, {wait})")

    def expected(number):
        return [200, {"answer": "re " + "+".join(map(str, range(max(0, number - 5), number + 1)))}]

    say(0, wait=False)
    site.wait_until_idle()
    first_job = site("client.find('chat:1').id")
    site.hold("complete 2")
    assert say(1) == expected(1)
    assert say(2, wait=False) == [202, {}]
    site.wait_for("complete 2")
    site.kill_worker()
    assert [say(number, wait=False) for number in range(2, 22)] == [[202, {}]] * 20
    site.start_worker()
    site.wait_until_idle()
    assert [say(number) for number in range(23)] == [expected(number) for number in range(23)]
    assert site("client.find('chat:1').id") != first_job
    site.wait_until_idle()
    site.advance(minutes=30)
    site.wait_until_idle()
    assert site("client.find('chat:1').state") == "succeeded"
    assert say("again") == [200, {"answer": "re again"}]
    assert site.requests() == [f"complete {text}" for text in [0, 1, 2, *range(2, 23), "again"]]


def test_bounded_fan_out_with_failures(site):
    skus = ["a", "b-banned", "c", "d", "e", "f-flaky", "g"]
    site(f"[Product.objects.create(sku=sku) for sku in {skus}]")
    site.hold("put c", "put d", "put e")
    parent = site("list_catalog.enqueue().id")
    site.wait_for("put c", "put d", "put e")
    site.wait_for_state(parent, "awaiting")
    site.kill_worker()
    assert sorted(site.requests()) == [f"put {sku}" for sku in skus[:5]]
    site("Product.objects.filter(sku='a').delete()")
    site.start_worker()
    site.wait_for_state(parent, "succeeded")
    assert site(f"get_job({parent}).result(0)") == {"listed": 6, "failed": ["b-banned"]}
    assert sorted(site.requests()) == sorted(f"put {sku}" for sku in [*skus, "c", "d", "e", "f-flaky"])


@pytest.mark.merge
def test_tenant_sync_continues_after_a_kill_and_a_pause(site):
    site.hold("tenant 1 page 2")
    sync = site("sync_tenant.enqueue(1).id")
    site.wait_for("tenant 1 page 2")
    assert site("sync_tenant.enqueue(1).id") == sync
    site("call_command('belay_queue', 'pause', 'crm_sync', stdout=io.StringIO())")
    site.kill_worker()
    site.start_worker()
    site.wait_for_state(sync, "ready")
    site.advance(seconds=5)  # Past the backoff.
    site.wait_for_state(site("resize_photos.enqueue([]).id"), "succeeded")
    assert site.requests() == ["tenant 1 page 1", "tenant 1 page 2"]
    assert site(f"get_job({sync}).job.queue, get_job({sync}).state") == ["crm_sync", "ready"]
    site("call_command('belay_queue', 'resume', 'crm_sync', stdout=io.StringIO())")
    site.wait_for_state(sync, "succeeded")
    assert site.requests() == [f"tenant 1 page {number}" for number in (1, 2, 2, 3)]
    assert site("sorted(Customer.objects.values_list('crm_id', flat=True))") == [1, 2, 3]


@pytest.mark.merge
def test_tenant_sync_holds_back_every_tenant_after_a_429(site):
    site.project.write("declined", "tenant 1 page 2")
    syncs = []
    for tenant in (1, 2):
        syncs.append(site(f"sync_tenant.enqueue({tenant}).id"))
        site.wait_until_idle()
    assert site.requests() == ["tenant 1 page 1", "tenant 1 page 2"]
    site.project.write("declined")
    site.advance(minutes=11)
    for sync in syncs:
        site.wait_for_state(sync, "succeeded")
    assert site.requests("tenant 1") == [f"tenant 1 page {number}" for number in (1, 2, 2, 3)]
    assert site("Customer.objects.count()") == 6


def test_nightly_sync_skips_only_tenants_whose_sync_is_unfinished(site):
    def run_a_night():
        now = datetime.fromisoformat(site("timezone.now().isoformat()"))
        night = now.replace(hour=2, minute=0, second=0, microsecond=0) + timedelta(days=1)
        site.reset()
        site.advance(seconds=(night - now).total_seconds())
        slots = "[str(one.job.cron_slot) for one in client.list_jobs(kind='customers.sync_all')]"
        site.until(lambda: str(night) in site(slots))
        site.wait_until_idle()
        return sorted(site.requests())

    def pages(*tenants):
        return [f"tenant {tenant} page {number}" for tenant in tenants for number in (1, 2, 3)]

    # A night that passes before the worker first reads its schedules is not caught up.
    site.until(lambda: "Starting worker" in site.project.log())
    site("schedules.put('probe', '@every 1s', 'customers.sync_all') and None")
    site.until(lambda: site("schedules.get('probe').last_slot is not None"))
    site("schedules.delete('probe')")
    assert run_a_night() == []
    site("[Tenant.objects.create(pk=pk).pk for pk in (1, 2)]")
    assert run_a_night() == pages(1, 2)
    site("Tenant.objects.create(pk=3).pk, sync_tenant.using(run_after='3d').enqueue(2).id")
    assert run_a_night() == pages(1, 3)
    assert site("Customer.objects.count()") == 9


def test_progress_bar(site):
    def status():
        return site(f"browser(1).get('/albums/jobs/{job}/').json()")

    site.hold("resize a")
    job = site("Album.objects.create(pk=1, owner_id=1, job_id=resize_photos.enqueue(list('abcd')).id).job_id")
    assert status()["published"] is None
    site.hold("resize d")
    site.wait_for("resize d")
    site.kill_worker()
    # Without a journal owner, the view reads the index, which can be behind until another owner starts.
    site.until(lambda: status()["published"] == {"done": 3, "total": 4})
    site.hold("resize d")
    site.start_worker()
    site.until(lambda: site.requests().count("resize d") == 2)
    assert status() == {"state": "running", "finished": False, "published": {"done": 3, "total": 4}}
    site.hold()
    site.wait_for_state(job, "succeeded")
    assert status() == {"state": "succeeded", "finished": True, "published": {"done": 4, "total": 4}}
    assert site.requests() == [f"resize {path}" for path in "abcdd"]
    assert site(f"browser(2).get('/albums/jobs/{job}/').status_code") == 403


def check_import_survives_a_kill(site):
    lines = [f"Person {number},{number}@example.com" for number in range(2, 504)]
    lines[0] = '"Zoë ""Z""\r\nSmith, Jr.",2@example.com'
    lines[1:5] = ["Ann,not an address", ",", "Again,2@example.com", "Smith, Bob,bob@example.com"]
    lines += ["Late,late", "held,held@example.com", "Last,last@example.com"]  # These are in the second batch.
    content = "\r\n".join(["Name,Email", *lines]).encode("utf-8-sig")
    site.hold("save held@example.com")
    job = site(f"upload({content!r})")["job_id"]
    site.wait_for("save held@example.com")
    site.kill_worker()
    assert site("Contact.objects.count()") == 497
    site.start_worker()
    site.wait_for_state(job, "succeeded")
    assert site(f"Contact.objects.count(), get_job({job}).published()") == [500, {"done": 504, "total": 504}]
    assert site("Contact.objects.get(email='2@example.com').name") == 'Zoë "Z"\r\nSmith, Jr.'
    rejected = f"Upload.objects.get(job_id={job}).rejected_rows.order_by('pk')"
    assert site(f"[(row.number, sorted(row.errors)) for row in {rejected}]") == [
        [3, ["email"]],
        [5, ["email"]],
        [6, ["__all__", "email"]],
        [504, ["email"]],
    ]
    assert "example.com" not in site(f"repr(get_job({job}).steps())")


def test_file_import(site):
    check_import_survives_a_kill(site)


def test_file_import_on_sqlite(tmp_path):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db.sqlite3")}
    with closing(Project(tmp_path, database, "journal")) as project, closing(Site(project)) as site:
        check_import_survives_a_kill(site)


def test_file_import_rejects_an_unreadable_file_as_a_whole(site):
    good = "name,email\n" + "".join(f"Person,{number}@example.org\n" for number in range(600))
    files = {
        'Save the file as "CSV UTF-8"': (good + "Zoë,z@example.org").encode("cp1252"),
        "starts on line 602:": (good + '"Ann,a@example.org\nBob,b@example.org').encode(),
        "starts on line 2:": b'name,email\n"Ann" Lee,a@example.org',
        "starts on line 3:": b'name,email\n\n"Ann,a@example.org\n' + b"Bob,b@example.org\n" * 8000,
        "starts on line 5:": b'Title\r\nname,email\r\n"A\r\nB",a@example.org\r\n"C,c@example.org\r\n"D",d@example.org',
        "columns once: name, email": good.replace("name,email", "name,email,Email").encode(),
        "The header must name": "".encode("utf-8-sig"),
    }
    for message, content in files.items():
        job = site(f"upload({content!r})")["job_id"]
        site.wait_for_state(job, "failed")
        assert message in site(f"Upload.objects.get(job_id={job}).error")
    assert site("upload(b'')") == {"file": ["The submitted file is empty."]}
    assert "Allowed extensions are: csv" in site("upload(b'name,email', 'jobs.py')")["file"][0]
    site.wait_for_state(site("upload(b'name,email')")["job_id"], "succeeded")
    assert site("Contact.objects.filter(email__endswith='.org').count()") == 0


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Name;Email\r\nZoë, Jr.;{}\r\n", "utf-8-sig"),
        ("Name\tEmail\r\nZoë, Jr.\t{}\r\n", "utf-16"),
        ('Email,Phone,Name\n{},1,"Zoë, Jr."\n', "utf-8"),
        ('name,email,\n"Zoe\u0308,\xa0Jr.",{},\n', "utf-8"),
        ('name,email\n"Zoë, Jr.",{},\n', "utf-8"),
        ('Contacts, March\n\nemail, name\n{}, "Zoë, Jr."', "utf-8"),
    ],
    ids=["semicolons", "tabs", "other-columns", "trailing", "trailing-in-rows", "title"],
)
def test_file_import_reads_common_layouts(site, request, text, encoding):
    address = f"{request.node.callspec.id}@example.net"
    job = site(f"upload({text.format(address).encode(encoding)!r})")["job_id"]
    site.wait_for_state(job, "succeeded")
    assert site(f"Contact.objects.get(email={address!r}).name") == "Zoë, Jr."
    assert site(f"Upload.objects.get(job_id={job}).rejected_rows.count()") == 0


def test_webhook_is_processed_once(site):
    states = "[job.state for job in client.list_jobs(kind='webhooks.process_event')]"
    earlier = site(states)  # The site keeps the finished jobs of other tests.
    order = site("Order.objects.create(pk=100).pk")
    event = {"id": "evt_1", "type": "payment.succeeded", "order_id": order, "email": "ann@example.com"}
    site.kill_worker()
    assert site("deliver({'id': 'evt_0', 'type': 'ping'})") == 204
    assert site(f"deliver({event | {'id': 'forged'}}, b'wrong')") == 403
    assert site(f"deliver({event}), deliver({event})") == [204, 204]
    site.start_worker()
    site.wait_for("ann@example.com: Receipt")
    site.wait_until_idle()
    assert site(f"deliver({event})") == 204
    assert site(states) == ["succeeded", "succeeded", *earlier]
    assert site.requests() == ["ann@example.com: Receipt"]
    assert site(f"Order.objects.get(pk={order}).status") == "paid"


def test_webhook_accepts_text_that_postgresql_rejects_in_json(site):
    order = site("Order.objects.create().pk")
    event = {"id": "evt_3", "type": "payment.succeeded", "order_id": order, "email": "ann@example.com"}
    event["note"] = "a\0b\ud800"
    assert site(f"deliver({event})") == 204
    site.wait_for("ann@example.com: Receipt")
    assert site("json.loads(apps.get_model('webhooks.Event').objects.get().body)") == event


def test_webhook_rejects_an_invalid_event(site):
    payment = {"id": "evt_2", "type": "payment.succeeded", "order_id": 1, "email": "ann@example.com"}
    bodies = [
        *[b"", b"{", b"id=1", b"[]", b"null", b'"id"'],
        b'{"id": "\xff", "type": "ping"}',
        b'{"id": "\xed\xa0\x80", "type": "ping"}',
        b'{"id": "evt_2", "type": "ping", "amount": NaN}',
        *({key: payment[key] for key in payment.keys() - {missing}} for missing in payment),
        *(payment | {key: None} for key in payment),
        *(payment | {"id": value} for value in ("", "x" * 201, "a\0b", "\ud800")),
    ]
    events = "apps.get_model('webhooks.Event').objects.count()"
    for body in bodies:
        assert site(f"deliver({body!r}), {events}") == [400, 0], body
    assert site("deliver(b'{', b'wrong')") == 403


def get_states(site, tenant):
    return site(f"[job.state for job in list_tagged({tenant})]")


def get_documents(site):
    return site("list(Document.objects.order_by('pk').values_list('status', 'text'))")


def test_newest_upload_wins(site):
    site.hold("extract old")
    old = site("add_document(801, 'old')")
    site.wait_for("extract old")
    site("save_upload(Document.objects.get(), 'new').id")
    site.until(lambda: get_documents(site) == [["ready", "text of new"]])
    site.wait_until_idle()
    assert get_states(site, 801) == ["cancelled", "cancelled", "succeeded", "succeeded"]
    assert "replaced by job" in site(f"repr(get_job({old}).job.errors)")

    site.kill_worker()
    site("[save_upload(Document.objects.get(), f'burst {number}').id for number in range(5)]")
    site.start_worker()
    site.until(lambda: get_documents(site) == [["ready", "text of burst 4"]])
    assert site.requests("extract") == ["extract old", "extract new", "extract burst 4"]


def test_upload_has_a_deadline(site):
    site.hold("extract a", "extract b")
    jobs = [site(f"add_document(802, {path!r})") for path in "ab"]
    site.wait_for("extract a", "extract b")
    jobs.append(site("add_document(802, 'c')"))
    site.wait_for_state(jobs[2], "awaiting")
    assert sorted(site.requests("extract")) == ["extract a", "extract b"]
    site.hold("extract a", "extract b", "extract c")
    site.advance(minutes=16)
    site.until(lambda: get_documents(site) == [["failed", ""]] * 3)
    site.wait_until_idle()
    assert get_states(site, 802) == ["cancelled"] * 6 + ["succeeded"] * 3

    site.hold()
    assert site(f"get_job({jobs[0]}).retry(deadline='1h').done")
    site.until(lambda: get_documents(site)[0] == ["ready", "text of a"])


def test_outgoing_webhooks_keep_their_order_through_a_bad_release(site):
    site("add_endpoint(803, 'a.invalid'), add_endpoint(803, 'b.invalid')")
    site.project.write("declined", "a.invalid bug")
    site("[announce(803, {'number': number}) for number in range(3)]")
    expected = ["paused", "succeeded", "held", "succeeded", "held", "succeeded"]
    site.until(lambda: get_states(site, 803) == expected)
    site.project.write("declined")
    site.project.manage("belay_jobs", "unfreeze", "--auto-frozen", "--kind", "endpoints.deliver")
    site.until(lambda: get_states(site, 803) == ["succeeded"] * 6)
    for host in ("a.invalid", "b.invalid"):
        assert site.requests(host) == [f"post {host} {number} 200" for number in range(3)]

    site.advance(days=29)
    site("announce(803, {'number': 3})")
    site.until(lambda: get_states(site, 803) == ["succeeded"] * 8)
    site.kill_worker()
    site.advance(days=2)
    site.start_worker()  # It prunes when it starts, and then once a minute.
    site.until(lambda: get_states(site, 803) == ["succeeded"] * 2)


def test_outgoing_webhooks_are_retried_for_three_days(site):
    endpoint = site("add_endpoint(804, 'a.invalid')")
    site.project.write("declined", "a.invalid")
    site("[announce(804, {'number': number}) for number in range(2)]")
    first = site("list_tagged(804)[0].id")
    waited = timedelta(0)
    status = f"[(job.state, job.attempt) for job in [get_job({first}).job]]"
    for attempt in range(1, 76):
        site.until(lambda attempt=attempt: site(status) == [["ready", attempt]])
        delay = timedelta(seconds=site(f"(get_job({first}).job.ready_at - timezone.now()).total_seconds()"))
        waited += delay
        site.advance(seconds=delay.total_seconds())
    site.until(lambda: get_states(site, 804) == ["paused", "held"])
    assert round(waited / timedelta(days=1), 1) == 3
    assert site.requests("post") == ["post a.invalid 0 503"] * 76

    site(f"Endpoint.objects.filter(pk={endpoint}).delete(), get_job({first}).cancel()")
    site.until(lambda: get_states(site, 804) == ["cancelled", "failed"])
    assert len(site.requests("post")) == 76


def test_deleting_a_tenant(site):
    site.project.manage("belay_jobs", "tag")
    site.project.write("declined", "a.invalid bug")
    site.hold("extract secret slow")
    site("add_endpoint(805, 'a.invalid'), [announce(805, {'number': 'secret event'}) for _ in range(2)]")
    site.wait_for_state(site("add_document(805, 'secret letter')"), "succeeded")
    site.wait_for_state(site("add_document(806, 'other letter')"), "succeeded")
    site("add_document(805, 'secret slow')")
    site("schedules.put('yearly', '@yearly', sync_tenant, {'tenant_id': 805}) and None")
    site.wait_for("extract secret slow")
    site.until(lambda: get_states(site, 805)[:2] == ["paused", "held"])

    deletion = site("delete_tenant.enqueue(805).id")
    site.until(lambda: site(f"len(get_job({deletion}).job.errors)") == 1)
    assert site("Tenant.objects.filter(pk=805).exists()")
    site.hold()
    site.wait_until_idle()
    site.advance(seconds=70)
    site.wait_for_state(deletion, "succeeded")
    assert site("list(Tenant.objects.values_list('pk', flat=True)), Document.objects.count()") == [[806], 1]
    assert "yearly" not in site("[one.name for one in schedules.list()]")
    stored = "repr([(job, get_job(job.id).steps()) for job in list_tagged({})])"
    assert len(get_states(site, 805)) >= 6
    assert "secret" not in site(stored.format(805))
    assert "other letter" in site(stored.format(806))
