"""The current version finishes the jobs that a released version stored."""

import json
import subprocess
from uuid import UUID

import pytest

from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from tests.compat import scenario
from tests.projects.forking import CELERY_MODULES

RESUME = """
    import json
    from django.core.management import call_command
    call_command("migrate", verbosity=0)
    if export := os.environ.get("EXPORT"):
        call_command("belay_journal", "import", export)
    stored = {handle.job.kind: handle for handle in client.list_jobs(limit=1000)}
    stored["shop.awaiting"].signal("second", version())
    [failed] = client.list_jobs(kind="shop.flaky", states=["failed"])
    failed.retry()
    print(json.dumps({
        "interrupted": stored["shop.running"].state,
        "duplicate": encrypted.enqueue(Decimal(1), date.min).id == stored["shop.encrypted"].id,
        "new id is highest": part.enqueue().id == max(handle.id for handle in client.list_jobs(limit=1000)),
        "paused": [queue.name for queue in queues.list() if queue.is_paused],
    }))
"""
REPORT = """
    import json
    from django_belay.inspection.waiting import wait_for_index
    from django_belay.models import Job
    [interrupted] = client.list_jobs(kind="shop.running")
    interrupted.result(timeout=60)
    handles = sorted(client.list_jobs(limit=1000), key=lambda handle: handle.id)
    handles = [handle for handle in handles if handle.job.kind.startswith("shop.")]
    results = {}
    for handle in handles:
        results.setdefault(handle.job.kind.removeprefix("shop."), []).append(handle.result(timeout=60))
    wait_for_index(60)
    print(json.dumps({
        "results": results,
        "interrupted": [interrupted.refresh().job.attempt, interrupted.job.spent_usd_micros],
        "events": [event.payload["by"] for event in interrupted.events()],
        "errors": [error["error"] for one in client.list_jobs(kind="shop.flaky") for error in one.job.errors],
        "models": Job.objects.filter(state="succeeded").count() >= len(handles),
    }))
"""
RESUME_STUDIO = f"""
    import datetime, json
    from django_belay import approvals
    from django_belay.queries.history import read_series
    from studio.jobs import app
    [nested] = client.list_jobs(kind="studio.nested")
    nested.signal("answer", version())
    [refund] = client.list_jobs(kind="studio.refund")
    [request] = [one for one in approvals.pending() if one.job_id == refund.id]
    approvals.approve(request.job_id, by=version(), request_id=request.id, data={{"amount": "0.10"}})
    start, hour = {scenario.WRITTEN_AT.replace(minute=0)!r}, datetime.timedelta(hours=1)
    history = read_series(start, start + hour, now=start + hour)
    print(json.dumps({{
        "approval": [request.id, request.prompt, request.form.__name__],
        "tasks": [app.AsyncResult(name).state for name in ("checkout", "confirm", "finished")],
        "history": history.get(("default", "studio.spender"), {{}}).get("usd_micros"),
    }}))
"""
REPORT_STUDIO = """
    import json
    from django_belay.exceptions import BudgetExceeded
    from studio.jobs import app
    [sponsor] = client.list_jobs(kind="studio.sponsor")
    try:
        sponsor.result(timeout=60)
    except BudgetExceeded:
        stopped_at = sponsor.refresh().job.spent_usd_micros
        sponsor.retry(budget=Budget(usd=1))
    results = {}
    for handle in sorted(client.list_jobs(limit=1000), key=lambda handle: handle.id):
        if handle.job.kind.startswith("studio."):
            results.setdefault(handle.job.kind.removeprefix("studio."), []).append(handle.result(timeout=60))
    [recovering] = client.list_jobs(kind="studio.recovering")
    print(json.dumps({
        "results": results,
        "spent": [stopped_at, sponsor.refresh().job.spent_usd_micros],
        "keys": [event.payload for event in recovering.events()],
        "tasks": [app.AsyncResult(name).get(timeout=60) for name in ("confirm", "finished")],
    }))
"""
RESUME_MARKET = """
    import json, time
    stored = {handle.job.kind: handle for handle in reversed(client.list_jobs(limit=1000))}
    states = [handle.state for handle in client.list_jobs(kind="market.recount")]
    for scope, name in (("auction", "closed 1"), ("auction", "closed 2"), ("series", "resume"), ("bank", "refunded")):
        client.signal(scope, name, version())
    for name in "ba":
        stored["market.task_race"].signal(name, name)
        time.sleep(0.002)  # The journal cannot order signals within a millisecond.
    client.send("mailbox", "four")
    print(json.dumps({
        "debounced": states,
        "reply": client.send("mailbox", "a duplicate", key="one").reply(timeout=0),
        "published": stored["market.series"].published(),
    }))
"""
REPORT_MARKET = """
    import json
    results = {}
    for kind in ("race", "task_race", "mailbox", "reindex", "recount", "notifier", "killed_notifier", "mail"):
        results[kind] = [one.result(timeout=60) for one in reversed(client.list_jobs(kind=f"market.{kind}"))]
    results["series"] = client.list_jobs(kind="market.series")[-1].result(timeout=60)
    results["events"] = [event.payload for event in client.list_jobs(kind="market.notifier")[0].events()]
    print(json.dumps(results))
"""
RESUME_DEPOT = """
    from depot.jobs import serial
    client.find("saga succeeds").signal("outcome", "succeed")
    client.find("saga fails").signal("outcome", "fail")
    client.find("saga cancelled").cancel()
    serial.enqueue(5)
    print(*(handle.state for handle in reversed(client.list_jobs(kind="depot.serial"))))
"""
REPORT_DEPOT = """
    import json
    from django_belay.db import storage_for_client
    results = {"saga": client.find("saga succeeds").result(timeout=60)}
    results["serial"] = [one.result(timeout=60) for one in reversed(client.list_jobs(kind="depot.serial"))]
    for kind in (
        "timed", "expiring", "polling", "wrapped_polling", "querysets", "aggregates", "instances", "emails",
        "methods", "objects", "reading",
    ):
        [handle] = client.list_jobs(kind=f"depot.{kind}")
        results[kind] = handle.job.errors or handle.result(timeout=60)
    reports = [one.payload for one in storage_for_client().storage.list_signals("$diverged")]
    results["divergences"] = [one for one in reports if get_job(one["job"]).job.kind != "bank.discarded"]
    print(json.dumps(results))
"""
RESUME_BANK = """
    for handle in client.list_jobs(kind="bank.shared"):
        if handle.job.input["name"] == "kept" and "$forked_from" in handle.job.meta:
            handle.signal("ship")
        else:
            handle.cancel()
    client.find("bank cancelled").cancel()
"""
REPORT_BANK = """
    import json
    results = {}
    for kind in ("parked_backoff", "backoff_in_place", "forced", "invalid"):
        results[kind] = [one.result(timeout=60) for one in reversed(client.list_jobs(kind=f"bank.{kind}"))]
    print(json.dumps(results))
"""
RESUME_HOTEL = """
    for name in ("cancelled", "unfinished"):
        client.find(f"hotel {name}").cancel()
    for handle in client.list_jobs(kind="hotel.stay"):
        if "$forked_from" in handle.job.meta:
            handle.signal("arrived")
    [cleanup] = client.list_jobs(kind="$cleanup:hotel.stay", states=["failed"])
    cleanup.retry()
"""
REPORT_HOTEL = """
    import json
    from django_belay.db import storage_for_client
    from django_belay.records.job_log import Tail
    results = {"rescheduled": client.find("hotel rescheduled").result(timeout=60)}
    for kind in ("throttled", "paused", "snoozed", "restored", "invalid_field"):
        results[kind] = client.list_jobs(kind=f"hotel.{kind}")[0].result(timeout=60)
    for handle in client.list_jobs(kind="hotel.stay"):
        if "$forked_from" in handle.job.meta:
            results[handle.job.input["name"]] = handle.result(timeout=60)
    [log] = storage_for_client().storage.get_logs([client.list_jobs(kind="hotel.snoozed")[0].id])
    results["log"] = [line.message.text for line in Tail.decode(log).lines]
    print(json.dumps(results))
"""
RESUME_GARAGE = """
    import json
    jobs = {name: client.find(f"garage {name}") for name in ("cancelled", "unfrozen", "overhaul", "outsource")}
    assert {handle.state for handle in jobs.values()} == {"paused"}
    jobs.pop("cancelled").cancel()
    results = {}
    for name, handle in jobs.items():
        failed = client.list_jobs(kind="garage.supply")[0] if name == "outsource" else handle
        errors = str(failed.job.errors)
        resume = handle.retry if name == "overhaul" and NEEDS_RETRY else handle.unfreeze
        assert resume(confirm=True)  # Its key is more than a day old.
        charged, key = handle.result(timeout=60)
        results[name] = [charged, key in errors]
    print(json.dumps(results))
"""
RESUME_BAKERY = """
    for kind in ("dough", "taste", "preheat"):
        for handle in client.list_jobs(kind=f"bakery.{kind}", states=["awaiting"]):
            handle.signal("ready", version())
    client.find("bakery cancelled").cancel()
    assert client.find("bakery unfrozen").retry() or client.find("bakery unfrozen").unfreeze()
"""
REPORT_BAKERY = """
    import json
    results = {
        kind: [handle.result(timeout=60) for handle in client.list_jobs(kind=f"bakery.{kind}")]
        for kind in ("dough", "taste", "preheat")
    }
    print(json.dumps({**results, "cake": client.find("bakery unfrozen").result(timeout=60)}))
"""
RESUME_LIBRARY = """
    import json
    from library.jobs import card
    client.find("library open").signal("returned", version())
    tagged = [handle.job.kind for handle in client.list_jobs(tags={"reader": 7})]
    optional = ("library.complain", "$cleanup:library.loan")  # They inherit the tag, but may not exist yet.
    print(json.dumps({
        "tagged": sorted(kind for kind in tagged if kind not in optional),
        "requests": [handle.state for handle in client.list_jobs(kind="library.request")],
        "visitors": [handle.state for handle in client.list_jobs(kind="library.serve")],
        "card": [len(client.list_jobs(kind="library.card")), card.enqueue().duplicate],
    }))
"""
REPORT_LIBRARY = """
    import json
    from django_belay.exceptions import JobError
    from studio.jobs import app
    def get_outcome(handle):
        try:
            return handle.result(timeout=60)
        except JobError as error:
            return error.errors[-1]["error"] if handle.refresh().state == "failed" else handle.state

    assert client.list_jobs(kind="library.serve")[-1].unfreeze(confirm=True)
    results = {}
    for kind in (
        "loan", "request", "serve", "receipt", "catalog", "stamped", "confidential", "restock", "inquire", "handled",
        "accepted", "sender",
    ):
        results[kind] = [get_outcome(handle) for handle in reversed(client.list_jobs(kind=f"library.{kind}"))]
    results["task"] = app.AsyncResult(results["sender"][0].pop()).get(timeout=60)
    print(json.dumps(results))
"""
REPORT_SCHOOL = f"""
    import datetime, json
    from django_belay import rates
    from django_belay.db import storage_for_client
    from django_belay.exceptions import PayloadErased
    def get_outcome(handle):
        try:
            return handle.state if handle.state in ("cancelled", "paused") else handle.result(timeout=60)
        except PayloadErased:
            return "erased"

    results = {{}}
    for kind in (
        "enroll", "grade", "tutor", "dictation", "lecture", "seminar", "remind", "excuse", "roll", "exam", "notice",
        "alumnus", "referral", "appeal",
    ):
        results[kind] = [get_outcome(handle) for handle in reversed(client.list_jobs(kind=f"school.{{kind}}"))]
    [enroll], [appeal] = (client.list_jobs(kind=f"school.{{kind}}") for kind in ("enroll", "appeal"))
    def is_refusal_stored():
        steps = storage_for_client().storage.get_steps(appeal.id)
        return any(b'"$enc"' in one.value for one in steps if one.name.startswith("$failed:"))

    results["refusal"] = [is_refusal_stored()]
    client.list_jobs(kind="school.petition")[0].erase_payload()
    results["refusal"].append(is_refusal_stored())
    month = {scenario.WRITTEN_AT.date()!r}
    print(json.dumps({{
        **results,
        "events": [event.payload for event in enroll.events()],
        "published": enroll.published(),
        "reply": client.send(enroll.id, "a duplicate", key="greeting").reply(timeout=0),
        "usage": [rates.get_usage("plan", key=pupil, on=month).usd_micros for pupil in (7, 8)],
    }}))
"""
REPORT_OUTBOX = """
    import json
    from django_belay.db import storage_for_client
    from django_belay.records.reserved import REJECTED_SCOPE
    storage = storage_for_client().storage
    results = {key: client.find(key).result(timeout=60) for key in ("signal", "answer", "send", "start", "atomic")}
    for handle in reversed(client.list_jobs(kind="depot.target")):  # A fork replaces its original.
        label = handle.job.input.get("label", "erased")
        has_result = label != "erased" and handle.state not in ("cancelled", "failed", "paused")
        results[label] = handle.result(timeout=60) if has_result else handle.state
    results["dismissed"] = "dismissed" in str(client.find("dismiss").job.errors)
    scopes = f"job:{client.find('freeze').id}", REJECTED_SCOPE
    results["signals"] = [one.name for scope in scopes for one in storage.list_signals(scope)]
    print(json.dumps(results))
"""


def list_cases():
    """Return each recorded file with the storage that opens it. Only two releases resume for a merge."""
    for_merge = ("0d41ca8", scenario.PREVIOUS_RELEASE)
    # Both forms of the export file, the release with times in its enqueues' keys, and the latest features.
    restored = ("0d41ca8", "65adb20", "f8ddcde9", *(release.name for release in scenario.SINCE_2_0))
    cases = []
    for release in scenario.RELEASES:
        files = [("postgres.sql", "postgres"), ("journal.tar.gz", "journal"), ("export.belay", "postgres")]
        if release.name in restored:
            files.append(("export.belay", "journal"))
        for name, storage in files:
            marks = () if release.name in for_merge and name != "export.belay" else pytest.mark.release
            cases.append(
                pytest.param(release, name, storage, id=f"{name}-{storage}-{release.name}", marks=marks)
            )
    return cases


@pytest.mark.parametrize(("release", "name", "storage"), list_cases())
def test_unfinished_jobs_resume(project, release, name):
    with_studio, with_market = release in scenario.SINCE_STEPS, release in scenario.SINCE_MESSAGES
    with_depot, with_bank = release in scenario.SINCE_OUTBOX, release in scenario.SINCE_1_1
    with_hotel, with_clinic = release in scenario.SINCE_1_2, release in scenario.SINCE_1_3
    with_garage, with_bakery = release in scenario.SINCE_1_4, release in scenario.SINCE_1_5
    with_library, with_school = release in scenario.SINCE_2_0, release in scenario.SINCE_3_0
    project.preloaded = CELERY_MODULES
    # A reopened journal waits for LEASE_TTL before reclaiming.
    scenario.create(project, "new", release, LEASE_TTL=4)
    if name == "postgres.sql":
        project.sql((release / name).read_text())
    elif name == "journal.tar.gz":
        subprocess.run(["tar", "-xzf", release / name], cwd=project.path, check=True)
        if with_depot:
            project.sql((release / "outbox.sql").read_text())
    else:
        project.environment["EXPORT"] = str(release / name)

    assert json.loads(project.python(RESUME).splitlines()[-1]) == {
        "interrupted": "ready" if name == "export.belay" else "running",
        "duplicate": True,
        "new id is highest": True,
        "paused": ["reports"],
    }
    if with_studio:
        assert json.loads(project.python(RESUME_STUDIO)) == {
            "approval": ["approval#2", "Refund order 2?", "RefundForm"],
            "tasks": ["RETRY", "PENDING", "SUCCESS"],
            "history": None if name == "export.belay" else 250_000,
        }
    if with_market:
        assert json.loads(project.python(RESUME_MARKET)) == {
            "debounced": ["held", "awaiting"],
            "reply": "old",
            "published": {"by": "old"},
        }
    if with_depot:
        assert project.python(RESUME_DEPOT) == "succeeded ready held held held"
    if with_bank:
        project.python(RESUME_BANK)
        scenario.work_on(project, "bank")
    if with_hotel:
        project.python(RESUME_HOTEL)
    if with_library:
        assert json.loads(project.python(RESUME_LIBRARY)) == {
            "tagged": [*["library.loan"] * 3, "library.receipt", "library.stamped"],
            "requests": ["held", "cancelled"],
            "visitors": ["held", "paused"],
            "card": [0, True],  # Its key has outlived it.
        }
    project.start_worker()
    project.until(lambda: "hourly" in project.notes())
    report = json.loads(project.python(REPORT))

    del report["results"]["hourly"][2:]  # the next hour may have begun
    # "old" marks work that was recorded before the upgrade and was not repeated.
    assert report.pop("results") == {
        "running": [["old", "new"]],
        "sleeping": [["old", "new"]],
        "awaiting": [["old", "new"]],
        "parent": [["old", "new"]],
        # Three in the workflow, two in the batch, two children and the new job.
        "part": ["old", "new", "new", "old", "new", "old", "new", "new"],
        "summary": [2],
        "flaky": ["new", "new"],
        "encrypted": ["(Decimal('9.90'), datetime.date(2025, 2, 1))"],
        "hourly": [["stock", "old"], ["stock", "new"]],
    }
    assert ["out of stock" in error for error in report.pop("errors")] == [True, True]
    assert report == {"interrupted": [2, 250_000], "events": ["old", "new"], "models": True}
    if with_studio:
        check_studio(project)
    if with_market:
        # The journal rounds a job's insertion time on import. Only f8ddcde9 put the exact time in an enqueue's key.
        has_moved = (name, project.storage) == ("export.belay", "journal")
        check_market(project, repeats_enqueue=has_moved and release.name == "f8ddcde9")
    if with_depot and name == "journal.tar.gz":
        check_outbox(project)
    if with_depot:
        check_depot(project, hashes_bytecode=release.name == "b4b24e46")
    if with_bank:
        check_bank(project)
    if with_hotel:
        check_hotel(project)
    if with_bakery:
        check_bakery(project, keeps_order=with_library)
    if with_garage:
        check_garage(project, needs_retry=with_library, repeats_finally=with_school)
    if with_library:
        check_library(project)
    if with_school:
        check_school(project)
    if with_clinic:  # After the other apps, because it unfreezes every job.
        check_clinic(project)
    if with_studio and name == "journal.tar.gz":
        check_tay_schedules(project)


def check_studio(project):
    report = json.loads(project.python(REPORT_STUDIO))
    [idempotency_key] = report.pop("keys")
    assert report.pop("results") == {
        "concurrent": [[["a", "old", "new"], ["b", "old", "old"], ["c", "old", "old"]]],
        "threaded": [["old", "old", "new"]],
        "nested": [[["old", "old"], ["old", "new"]]],
        "recovering": [
            [
                "Quote(amount=Decimal('9.90'), due=datetime.date(2025, 2, 1))",
                False,
                "LookupError('old')",
                idempotency_key,
            ]
        ],
        "refund": [[[True, "old", "Decimal('9.90')"], [True, "new", "Decimal('0.10')"]]],
        "draft": [["old", "old"], ["old", "new"]],  # the original and its fork
        "sponsor": [[["old", "new", "new", "new"]]],
        "spender": [["old", "new", "new", "new"]],
        "agent": ["old/old old/new"],
    }
    assert report == {
        "spent": [750_000, 1_000_000],
        "tasks": [["datetime.date(2025, 2, 1)", "old", 1, "new"], ["old"]],
    }
    assert sorted(note.removeprefix("ran ") for note in project.notes() if note.startswith("ran ")) == [
        "after threads", "charge", "confirm", "model 2", "payment 2", "payment 3", "payment 4", "text", "tool 1",
        "translate a",
    ]  # fmt: skip


def check_market(project, repeats_enqueue):
    unrecorded = ["unrecorded"] * (2 if repeats_enqueue else 1)
    assert json.loads(project.python(REPORT_MARKET)) == {
        "race": [[["bid", "old"], ["closed", "new"]]],
        "task_race": [["c", "b", "a"]],
        "mailbox": [["one", "two", "three", "four"]],
        "series": [["one", "old"], ["two", "new"], ["three", "new"]],
        "reindex": [[7, "new"]],
        "recount": ["old", "new"],
        "notifier": [True],
        "killed_notifier": ["old"],
        "mail": ["recorded", *unrecorded],
        "events": ["notified"],
    }
    project.until(lambda: {"did release Oslo old", "did release Rome old"} <= set(project.notes()))
    assert sorted(note.removeprefix("did ") for note in project.notes() if note.startswith("did ")) == [
        "recount", "refund Rome old", "release Oslo old", "release Rome old",
    ]  # fmt: skip


def list_handled(project, prefix=""):
    prefix = f"handled {prefix}"
    return [note.removeprefix(prefix) for note in project.notes() if note.startswith(prefix)]


def check_depot(project, hashes_bytecode):
    report = json.loads(project.python(REPORT_DEPOT))
    # Records with a hash of 3.11's bytecode are matched in order, with a warning.
    after_polling = "old" if hashes_bytecode else "new"
    assert ("which call of ctx.now()" in (project.path / "worker.log").read_text()) == (
        after_polling == "old"
    )
    loops = ("querysets", "aggregates", "instances", "emails", "methods", "objects")
    assert report == {
        **{kind: ["old", "old", "new"] for kind in loops},
        "reading": [["a", "old"], ["b", "old"], ["c", "new"]],
        "timed": [True, "old", "old", "old", "new", "new"],
        "expiring": ["old", "old", "old", "new"],
        "polling": ["old", after_polling],
        "wrapped_polling": ["old", after_polling],
        "saga": "new",
        "serial": [["old", "old"], ["old", "new"], ["new", "new"], ["new", "new"], ["new", "new"]],
        "divergences": [],
    }
    assert list_handled(project, "serial ") == [
        "2 ends", "3 begins", "3 ends", "4 begins", "4 ends", "5 begins", "5 ends",
    ]  # fmt: skip
    project.until(lambda: sum(label.endswith(" a old 2025") for label in list_handled(project, "undo ")) >= 3)
    for saga, letters in {"succeeds": "", "fails": "cba", "cancelled": "cba", "half": "ba"}.items():
        assert list_handled(project, f"undo {saga} ") == [f"{letter} old 2025" for letter in letters]
    others = [label for label in list_handled(project) if not label.startswith(("serial", "undo", "outbox"))]
    assert sorted(others) == [
        "aggregate 3", "email 3", "instance 3", "line c", "method 3", "object 3", "queryset 3",
    ]  # fmt: skip


def check_bank(project):
    assert json.loads(project.python(REPORT_BANK)) == {
        "parked_backoff": [["old", 3]],
        "backoff_in_place": [["old", 2]],
        "forced": [["old", "old"], ["old", "new"]],
        "invalid": [["old"]],
    }
    expected = [
        "close cancelled", "close retried", "deliver late", "in place 2", "parked 3", "refund both old",
        "refund left old", "release retried new", "reserve", "ship kept",
    ]  # fmt: skip

    def list_booked():
        return sorted(note.removeprefix("booked ") for note in project.notes() if note.startswith("booked "))

    project.until(lambda: len(list_booked()) >= len(expected))
    assert list_booked() == expected


def check_hotel(project):
    assert json.loads(project.python(REPORT_HOTEL)) == {
        "early": ["old", "old", "old"],
        "blocked": ["old", "old", "new"],
        "late": ["old", "old", "new"],
        "rescheduled": 2,
        "throttled": ["old", "new"],
        "paused": "new",
        "snoozed": ["old", 1],
        "restored": ["old", [1, 1], [2, 2]],
        "invalid_field": [{"name": ["old"]}, "taken"],
        "log": ["logged by old", "logged by new"],
    }
    expected = [
        "apologize old", "phone busy", "phone free", "release blocked table old", "release cancelled room old",
        "release cancelled table old", "release late table old", "reserve blocked table", "reserve late table",
        "undo unfinished",
    ]  # fmt: skip

    def list_served():
        return [note.removeprefix("served ") for note in project.notes() if note.startswith("served ")]

    project.until(lambda: len(list_served()) >= len(expected))
    served = list_served()
    assert sorted(served) == expected
    for name in ("blocked", "late"):
        assert served.index(f"release {name} table old") < served.index(f"reserve {name} table")


def check_clinic(project):
    assert project.python('print(client.find("visit").job.state)') == "paused"
    project.manage_quickly("belay_jobs", "unfreeze", "--auto-frozen")
    scenario.work_on(project, "clinic")
    assert project.python('print(*client.find("visit").result(timeout=60))') == "old old new"


def check_garage(project, needs_retry, repeats_finally):
    # Each job keeps its charge, and repeats its failed call with the key that the old error quotes.
    # If 2.0 or later froze a job after its handler's step, only a retry by ID repeats that call.
    # If 3.0 or later froze it, the retry also repeats the step in its finally block.
    results = json.loads(project.python(RESUME_GARAGE.replace("NEEDS_RETRY", str(needs_retry))))
    assert results == {name: ["old", True] for name in ("unfrozen", "overhaul", "outsource")}
    project.until(lambda: "worked refund cancelled old" in project.notes())
    assert sorted(note.removeprefix("worked ") for note in project.notes() if note.startswith("worked ")) == [
        *["lock up"] * repeats_finally, "order overhaul", "order supply", "order unfrozen", "refund cancelled old",
    ]  # fmt: skip


def check_bakery(project, keeps_order):
    assert (
        "apologize" in project.manage_quickly("belay_jobs", "unfreeze", "--kind=bakery.cake").stdout
    )  # A group skips them.
    project.python(RESUME_BAKERY)

    def list_baked():
        scenario.work_on(project, "bakery")
        return sorted(note.removeprefix("baked ") for note in project.notes() if note.startswith("baked "))

    project.until(lambda: len(list_baked()) >= 2)
    assert list_baked() == ["deliver unfrozen", "refund cancelled old"]
    flours = ["barley", "rye"] if keeps_order else ["rye", "barley"]
    assert json.loads(project.python(REPORT_BAKERY)) == {
        # A job that has continued returns its continuation's result.
        "dough": [[flours, flours]] * 3,
        "taste": [["old", "new"]],
        "preheat": [["old", "oven", 13]] * 2,
        "cake": ["old", "new"],
    }


def check_library(project):
    report = json.loads(project.python(REPORT_LIBRARY))
    assert "has not returned to that handler" in report["handled"].pop()
    assert report == {
        "loan": [
            "cancelled",
            "cancelled",
            ["old", "old"],
            ["old", "new"],
        ],  # missed, overdue, in time and open
        "request": ["cancelled", "new"],
        "serve": ["new", "new"],
        "receipt": ["old"],
        "catalog": [["Decimal('9.90')", f"[{UUID(int=7)!r}, None]", "('old',)", [3, 4], "Europe/Oslo"]],
        "stamped": [{"stamps": [["a", "old"], ["b", "old"], ["c", "new"]], "kept": 2}],
        "confidential": ["written by old"],
        "restock": [[["a", "old"], ["b", "old"], ["c", "new"]]],
        "inquire": [["no answer about title 1", "no answer about title 2", "new"]],
        "handled": [["old", "new"]],
        "accepted": [["old", "new"]],
        "sender": [[True]],
        "task": "old",
    }
    complaints = 'print(*(one.result(timeout=60) for one in client.list_jobs(kind="library.complain")))'
    project.until(lambda: project.python(complaints) == "deadline deadline")
    project.until(lambda: project.python('print(len(client.list_jobs(kind="library.slip")))') == "0")
    assert project.python('print(len(client.list_jobs(kind="library.receipt")))') == "1"
    project.until(lambda: "lent release overdue old" in project.notes())
    lent = [note.removeprefix("lent ") for note in project.notes() if note.startswith("lent ")]
    assert sorted(lent) == [
        "release edition 1 old", "release overdue old", "reserve edition 2", "shelve c", "stamp c", "title 3",
        "visitor 1", "visitor 2",
    ]  # fmt: skip
    assert lent.index("release edition 1 old") < lent.index("reserve edition 2")
    assert lent.index("visitor 1") < lent.index("visitor 2")


def check_school(project):
    project.manage_quickly("belay_jobs", "erase", "--tag=reader=9", "--noinput")
    assert json.loads(project.python(REPORT_SCHOOL)) == {
        "enroll": [
            ["Decimal('9.90')", "old", "secret message", {"secret grade": "old"}, "old", "secret signal"]
        ],
        "grade": [{"secret grade": "old"}],
        "events": [{"secret event": "old"}],
        "published": {"secret status": "old"},
        "reply": "secret reply old",
        "tutor": [["old", "old", "new"], ["old", "old", "old"]],  # The second pupil has a higher cap.
        "usage": [1_200_000, 1_800_000],
        "dictation": [["old", "new"]],
        "lecture": ["new"],
        "seminar": ["new"],
        "remind": ["new", "cancelled"],
        "excuse": ["new"],
        "roll": [["old", "new"]],
        "exam": [[["a", "old"], ["b", "old"]]],
        "notice": ["paused"],  # The crash lost its callback.
        "alumnus": ["erased"],
        "referral": ["erased"],  # A job with the tag enqueued it.
        "appeal": [["secret refusal old", "new"]],
        "refusal": [True, False],  # Before and after its job is erased.
    }
    assert sorted(note.removeprefix("taught ") for note in project.notes() if note.startswith("taught ")) == [
        "call b spring", "coach 7 3", "dictate 2", "lapsed", "lecture", "patient", "seminar",
    ]  # fmt: skip


def check_outbox(project):
    started = ["enqueue", "move", "reschedule", "unfreeze", "workflow 1", "workflow 2"]
    assert json.loads(project.python(REPORT_OUTBOX)) == {
        **{label: ["new", "new"] for label in started},
        **{label: ["old", "new"] for label in ("atomic", "fork", "retry", "retry workflow")},
        **dict.fromkeys(("signal", "answer", "send", "start"), "old"),
        "cancel": "cancelled",
        "cancel workflow": "cancelled",
        "freeze": "paused",
        "erased": "succeeded",
        "dismiss": "failed",
        "dismissed": True,
        "signals": [],
    }
    assert sorted(list_handled(project, "outbox ")) == started


def check_tay_schedules(project):
    project.close()
    options = JournalOptions(durability="write", writer="inline", lock_wait_s=30)
    with open_journal(str(project.path / "journal/store"), options) as journal:
        schedules = {name: (one.revision, one.next_at) for name, one in journal.state.schedules.items()}
    assert schedules == {"in the base": (2, 121_000), "in the tail": (2, 121_000)}
