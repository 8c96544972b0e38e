"""The behavior that the bridge adds to Celery's. ``test_scenarios.py`` covers what they share."""

import json
import re
import subprocess
import sys
from datetime import datetime, timedelta

import celery
import django
import pytest

from tests.celery.bridge_helpers import QUICK_RECLAIM, call, create, kill, skip_backoff, summary
from tests.celery.conftest import running
from tests.projects.project import both_storages


@both_storages
def test_rollback_enqueues_nothing(project):
    create(project)
    output = call(
        project,
        """
        from django_belay.exceptions import ConfigurationError
        with transaction.atomic():
            result = add.delay(1, 1)
            add.delay_on_commit(2, 2)
            chord([add.s(3, 3), add.s(4, 4)])(add.si(5, 5))
            try:
                result.get()
            except ConfigurationError as error:
                print(error)
            transaction.set_rollback(True)
        with transaction.atomic():
            add.delay(6, 6)
        """,
    )
    assert "Wait after the atomic() block" in output
    assert summary(project) == [("add", "ready", 0)]


def test_task_sent_while_another_thread_sends_the_first_one_is_enqueued(project):
    create(project, settings="CELERY_TASK_PUBLISH_RETRY = False")
    sent = call(
        project,
        """
        import sys
        from concurrent.futures import ThreadPoolExecutor, wait

        # Send from another thread when the send_task_message property returns, before its value is cached.
        def switch_threads(frame, event, argument):
            if event == "return" and frame.f_code.co_name == "send_task_message":
                others.append(pool.submit(add.delay, 3, 4))
                wait(others, timeout=1)  # The other thread may be waiting for a lock that this one holds.

        pool, others = ThreadPoolExecutor(), []
        sys.setprofile(switch_threads)
        add.delay(1, 2)
        sys.setprofile(None)
        print(1 + len([other.result() for other in others]))
        """,
    )
    assert int(sent) > 1
    assert summary(project) == [("add", "ready", 0)] * int(sent)


@both_storages
def test_chord_completes_through_a_killed_worker(project):
    tasks = """
        @app.task
        def part(number):
            note(f"part {number}")
            if number:
                wait_for("resume")
            return number

        @app.task
        def total(numbers):
            note("total")
            return sum(numbers)
    """
    create(project, tasks, celery={"RERUN": True}, QUEUES={"celery": 4}, **QUICK_RECLAIM)
    task_id = call(project, "print(chord(part.s(n) for n in range(3))(total.s()).id)")
    worker = project.start_worker()
    project.until(lambda: len(project.notes()) == 3 and ("part", "succeeded", 1) in summary(project))
    kill(worker)
    project.write("resume")
    project.start_worker()
    skip_backoff(project)
    assert call(project, f"print(AsyncResult({task_id!r}).get(timeout=30))") == "3"
    assert sorted(project.notes()) == ["part 0", "part 1", "part 1", "part 2", "part 2", "total"]


@pytest.mark.parametrize(("rerun", "ordinary"), [(None, "failed"), (True, "succeeded")])
def test_task_that_a_shutdown_interrupts_reruns_only_if_it_may(project, rerun, ordinary):
    tasks = """
        def work():
            note("started")
            wait_for("resume")

        ordinary = app.task(name="ordinary")(work)
        late = app.task(name="late", acks_late=True)(work)
    """
    create(project, tasks, celery={"RERUN": rerun}, QUEUES={"celery": 2}, SHUTDOWN_GRACE=0.1)
    call(project, "ordinary.delay(); late.delay()")
    worker = project.start_worker("--preload")
    project.until(lambda: len(project.notes()) == 2)
    worker.terminate()
    assert worker.wait(90) == 0
    project.write("resume")
    project.start_worker("--preload")
    skip_backoff(project)
    assert [job[:2] for job in summary(project)] == [("ordinary", ordinary), ("late", "succeeded")]


def test_only_acks_late_tasks_rerun_after_a_crash_and_they_keep_their_steps(project):
    tasks = """
        from django_belay import step

        @step
        def charge(amount: int) -> int:
            note("charged")
            return amount

        @app.task(acks_late=True)
        def durable():
            amount = charge(5)
            note("durable")
            wait_for("resume")
            return amount

        @app.task
        def ordinary():
            note("ordinary")
            wait_for("resume")

        @app.task
        def on_error(request, error, traceback):
            note(type(error).__name__)
    """
    create(project, tasks, QUEUES={"celery": 2}, **QUICK_RECLAIM)
    call(
        project,
        "durable.apply_async(task_id='a'); ordinary.apply_async(task_id='b', link_error=on_error.s())",
    )
    worker = project.start_worker()
    project.until(lambda: len(project.notes()) == 3)
    kill(worker)
    project.write("resume")
    project.start_worker()
    skip_backoff(project)
    assert sorted(project.notes()) == ["WorkerLostError", "charged", "durable", "durable", "ordinary"]
    output = call(
        project,
        """
        print(AsyncResult("a").result, AsyncResult("b").state)
        get_job(2).retry()
        get_job(2).result(timeout=30)
        print(AsyncResult("b").state)
        """,
    )
    assert output.split() == ["5", "FAILURE", "SUCCESS"]


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="needs retry_on_worker_lost")
@both_storages
def test_retry_on_worker_lost_counts_as_a_retry(project):
    tasks = """
        import os, signal, sys
        from celery import Task
        from django_belay import step

        class Noted(Task):
            retry_on_worker_lost, max_retries, default_retry_delay = True, 1, 0

            def on_retry(self, error, task_id, *_):
                note(f"{task_id} on_retry {type(error).__name__}")

        @signals.task_retry.connect
        def note_retry(request, **_):
            note(f"{request.id} task_retry")

        @step
        def charge(task_id: str) -> None:
            note(f"{task_id} charged")

        def work(self, crashes, status=None):
            charge(self.request.id)
            note(f"{self.request.id} {self.request.retries}")
            if self.request.retries < crashes:
                os.kill(os.getpid(), signal.SIGKILL) if status is None else sys.exit(status)

        plain = app.task(name="plain", bind=True, base=Noted)(work)
        late = app.task(name="late", bind=True, base=Noted, acks_late=True, reject_on_worker_lost=True)(work)
        slow = app.task(name="slow", bind=True, base=Noted, default_retry_delay=3600)(work)
    """
    create(project, tasks, QUEUES={"celery": 2}, BACKOFF=[0])
    calls = {"once": ("plain", 1), "always": ("plain", 9), "late": ("late", 9), "exit": ("plain", 9, 0)}
    sends = {**calls, "slow": ("slow", 1)}
    call(project, f"for pk, (name, *args) in {sends}.items(): app.tasks[name].apply_async(args, task_id=pk)")
    project.start_worker()
    expected = [
        ("plain", "succeeded", 2),
        ("plain", "failed", 3),
        ("late", "failed", 3),
        ("plain", "failed", 1),
    ]
    project.until(lambda: summary(project)[:4] == expected and "slow task_retry" in project.notes())
    events = ["charged", "0", "on_retry WorkerLostError", "task_retry", "1"]
    for task_id in sends:
        notes = [note.partition(" ")[2] for note in project.notes() if note.startswith(task_id)]
        assert notes == (events if task_id in calls else events[:-1])
    states = call(project, f"print(*(AsyncResult(pk).state for pk in {list(sends)}))")
    assert states == "SUCCESS FAILURE FAILURE FAILURE RETRY"


def test_rerun_does_not_repeat_the_rest_of_a_chain(project):
    tasks = """
        @signals.task_success.connect
        def die_once(sender, **kwargs):
            if not Path("died").exists():
                Path("died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
    """
    create(project, tasks, celery={"RERUN": True})
    call(project, "chain(add.s(1, 1), add.s(2))()")
    project.work("--concurrency", "1")
    assert summary(project) == [("add", "succeeded", 2), ("add", "succeeded", 1)]


@pytest.mark.release
def test_erasing_by_tag_covers_the_tasks_that_were_given_a_result(project):
    tasks = """
        @app.task
        def read(customer):
            shared.delay()
            return f"letter {customer}"

        @app.task
        def copy(text):
            return text

        @app.task
        def shared(): ...
    """
    create(project, tasks, settings='BELAY["TAGS"] = ["customer"]')
    call(
        project,
        """
        from celery import group
        chain(read.s(7), copy.s(), group(copy.s(), copy.s()))()
        read.apply_async([7], link=copy.s())
        chain(read.s(8), chord([copy.s()], shared.si()))()
        """,
    )
    project.work()

    assert project.manage_quickly("belay_jobs", "erase", "--tag=customer=7").stdout.endswith(
        "6 done, 0 remaining\n"
    )

    results = [str(job["result"]) for job in project.jobs()]
    assert [sum(f"letter {pk}" in one for one in results) for pk in (7, 8)] == [0, 2]


TAGGED_TASKS = """
    @app.task
    def read(customer):
        return f"letter {customer}"

    @app.task
    def copy(text):
        return text

    @app.task
    def greet(customer):
        copy.delay("unrelated")
"""


LIST_ARGUMENTS = "for one in client.list_jobs(kind='shop.tasks.copy'): print(one.job.input.get('args'))"


def find_texts(project, *texts):
    """Return, for each text, the IDs of the jobs whose input or result has it."""
    code = f"""
        stored = {{one.id: repr([one.job.input, one.job.result]) for one in client.list_jobs()}}
        print([[pk for pk in stored if text in stored[pk]] for text in {texts!r}])
    """
    return json.loads(call(project, code))


def find_text(project, text):
    return find_texts(project, text)[0]


def count_letters(project, *customers):
    return [len(ids) for ids in find_texts(project, *(f"letter {pk}" for pk in customers))]


@pytest.mark.release
@both_storages
@pytest.mark.parametrize("is_tagged_later", [False, True])
@pytest.mark.parametrize("backend", [None, "django-db"])
def test_erasing_by_tag_covers_a_chords_body_and_tasks_that_predate_tags(project, is_tagged_later, backend):
    settings = """
        import os
        BELAY["TAGS"] = [] if os.path.exists(os.path.join(os.path.dirname(__file__), "no-tags")) else ["customer"]
    """
    if backend:  # The last task of the header sends the body, instead of celery.chord_unlock.
        settings += f"""
        INSTALLED_APPS += ["django_celery_results"]
        CELERY_RESULT_BACKEND = {backend!r}
        """
    create(project, TAGGED_TASKS, settings=settings)
    if is_tagged_later:
        project.write("no-tags", "")
    call(
        project,
        """
        chain(read.s(7), copy.s(), copy.s())()
        read.apply_async([7], link=copy.s())
        chord([read.s(7), chain(read.s(7), copy.s())], chain(copy.s(), copy.s()))()
        greet.delay(7)
        chord([read.s(8), read.s(9)], copy.s())()
        chord([read.s(7), read.s(9)], copy.si("unrelated"))()
        """,
    )
    project.start_worker("--concurrency=1")  # So that the task of customer 9 ends the last header.
    project.until(lambda: all(job["state"] == "succeeded" for job in project.jobs()))
    if is_tagged_later:
        (project.path / "no-tags").unlink()
        project.manage_quickly("belay_jobs", "tag")
    counts = count_letters(project, 7, 8, 9)
    assert counts == ([6, 1, 1] if backend else [11, 2, 3])

    project.manage_quickly("belay_jobs", "erase", "--tag=customer=7")
    assert count_letters(project, 7, 8, 9) == [0, *counts[1:]]
    # The chord's arguments remain. So do its body's, if the task that sent it had no tags yet.
    unrelated = sum("'unrelated'" in text for text in call(project, LIST_ARGUMENTS).splitlines())
    assert unrelated == (2 if is_tagged_later else 1)

    [shared] = set.intersection(*map(set, find_texts(project, "letter 8", "letter 9")))
    for _ in range(2):
        process = project.manage_quickly(
            "belay_jobs", "erase", "--tag=customer=8", "--cancel-all", check=False
        )
        assert process.returncode
        assert f"Job {shared} remains: it also has data with other tags" in process.stdout
    assert count_letters(project, 9) == counts[2:]
    project.manage_quickly("belay_jobs", "erase", str(shared))
    project.manage_quickly("belay_jobs", "erase", "--tag=customer=8")
    assert count_letters(project, 8) == [0]


FAILING_TASKS = (
    TAGGED_TASKS
    + """
    @app.task
    def boom(customer):
        raise ValueError(f"Cannot read letter {customer}")
"""
)
LIST_STORED = """
    from django_belay.db import storage_for_client
    storage = storage_for_client().storage
    for one in client.list_jobs():
        print(one.job.input, one.job.errors, storage.get_logs([one.id]))
    for task_id in {ids}:
        print(AsyncResult(task_id).result, AsyncResult(task_id).traceback)
"""


@pytest.mark.release
@both_storages
def test_erasing_by_tag_covers_the_failures_that_celery_has_copied(project):
    create(project, FAILING_TASKS, settings='BELAY["TAGS"] = ["customer"]')
    ids = call(
        project,
        """
        results = [
            chain(boom.s(8), copy.s())(),
            chord([boom.s(8)], copy.s())(),
            chain(boom.s(9), copy.s())(),
            chord([read.s(7), boom.s(7)], copy.s())(),
            chord([read.s(6), chain(boom.s(7), copy.s())], chain(copy.s(), copy.s()))(),
            chord([chord([boom.s(7)], copy.s()), read.s(6)], copy.s())(),
            chain(boom.s(7), copy.s(), group(copy.s(), copy.s()), copy.s())(),
            *chord([boom.s(7)], group(copy.s(), copy.s()))().results,
        ]
        chord([read.s(7)], add.s(["note on letter 7"]))()
        for result in results[:]:
            while (result := result.parent) is not None and type(result) is type(results[0]):
                results.append(result)
        print([result.id for result in results])
        """,
    ).strip()
    project.start_worker()
    project.until(lambda: all(job["state"] in ("succeeded", "failed") for job in project.jobs()))
    before = call(project, LIST_STORED.format(ids=ids))
    assert all(f"letter {pk}" in before for pk in (7, 8, 9))

    project.manage_quickly("belay_jobs", "erase", "--tag=customer=7")

    after = call(project, LIST_STORED.format(ids=ids))
    assert "letter 7" not in after
    assert after.count("letter 8") == before.count("letter 8")
    assert call(project, f"print({{AsyncResult(one).state for one in {ids}[:9]}})").strip() == "{'FAILURE'}"

    call(project, "client.list_jobs(tags={'customer': 9})[0].erase_payload()")
    assert "letter 9" not in call(project, LIST_STORED.format(ids=ids))


@pytest.mark.release
@both_storages
@pytest.mark.parametrize("body", ["copy.s()", "read.si(7)"])
def test_erasing_by_tag_cancels_a_waiting_chord_unless_it_is_shared(project, body):
    create(project, TAGGED_TASKS, settings='BELAY["TAGS"] = ["customer"]')
    call(project, f"chord([read.s(7)], {body})(); chord([read.s(7), read.s(8)], {body})()")

    def list_states():
        return sorted(state for kind, state, _ in summary(project) if kind == "chord_unlock")

    process = project.manage_quickly("belay_jobs", "erase", "--tag=customer=7", check=False)
    assert process.returncode
    assert "remains: it waits for job" in process.stdout
    assert list_states() == ["cancelled", "ready"]
    project.manage_quickly("belay_jobs", "erase", "--tag=customer=7", "--cancel-all")
    assert list_states() == ["cancelled", "cancelled"]


@pytest.mark.release
@both_storages
def test_erasing_by_tag_lets_a_shared_chord_finish(project):
    create(project, TAGGED_TASKS, settings='BELAY["TAGS"] = ["customer"]')
    call(project, "chord([read.s(7), read.s(8).set(countdown=3600)], copy.s())()")
    project.start_worker()
    project.until(lambda: find_text(project, "letter 7"))

    process = project.manage_quickly("belay_jobs", "erase", "--tag=customer=7", check=False)
    assert "is unfinished, and will read its outcome" in process.stdout

    [later] = json.loads(call(project, "print([one.id for one in client.list_jobs(tags={'customer': 8})])"))
    project.manage_quickly("belay_jobs", "reschedule", str(later), "--at=now")
    project.until(lambda: ("copy", "succeeded") in [one[:2] for one in summary(project)])


@pytest.mark.release
@both_storages
def test_chords_body_inherits_tags_only_if_it_is_given_the_results(project):
    create(project, TAGGED_TASKS, settings='BELAY["TAGS"] = ["customer"]')
    call(
        project,
        """
        for body in (
            chain(copy.si("a"), copy.si("b")),
            chain(copy.si("a"), copy.s()),
            group(copy.si("a"), copy.si("b")),
            chord([copy.si("a")], copy.s()),
        ):
            chord([read.s(7), read.s(8)], body)()
        chord([read.s(9)], chain(group(copy.si("a"), copy.s()), copy.s()))()
        """,
    )
    project.start_worker()
    project.until(lambda: all(job["state"] == "succeeded" for job in project.jobs()))

    for pk in (7, 8, 9):
        project.manage_quickly("belay_jobs", "erase", f"--tag=customer={pk}")
        assert count_letters(project, pk) == [0]


MAILING_TASKS = """
    @app.task
    def start(*_):
        return 8

    @app.task
    def stop():
        raise ValueError

    @app.task
    def mail(previous, customer, text):
        pass

    @app.task
    def alert(request, error, traceback, customer, text):
        pass
"""


@pytest.mark.release
@both_storages
@pytest.mark.parametrize("is_tagged_later", [False, True])
def test_a_task_has_the_tags_of_the_later_calls_in_its_message(project, is_tagged_later):
    settings = """
        import os
        BELAY["TAGS"] = [] if os.path.exists(os.path.join(os.path.dirname(__file__), "no-tags")) else ["customer"]
    """
    create(project, MAILING_TASKS, settings=settings)
    if is_tagged_later:
        project.write("no-tags", "")
    call(
        project,
        """
        for pk in (7, 8):
            text = f"letter {pk}"
            chain(start.s(), start.s(), mail.s(pk, text))()
            chain(stop.s(), mail.si(9, pk, text))()
            chord([start.s(), chain(start.s(), start.s())], mail.s(pk, text))()
            chord([stop.s()], chain(start.s(), group(mail.s(customer=pk, text=text), start.s())))()
            start.apply_async(link=start.s().set(link=[mail.s(pk, text)]))
            start.apply_async(link_error=alert.s(customer=pk, text=text))
        chain(start.s(), group(mail.s(1, "letter 1"), mail.s(2, "letter 2")))()
        """,
    )
    project.start_worker()
    project.until(lambda: all(job["state"] in ("succeeded", "failed") for job in project.jobs()))
    if is_tagged_later:
        (project.path / "no-tags").unlink()
        project.manage_quickly("belay_jobs", "tag")
    kept = find_text(project, "letter 8")

    project.manage_quickly("belay_jobs", "erase", "--tag=customer=7")
    assert find_texts(project, "letter 7", "letter 8") == [[], kept]

    [shared] = set.intersection(*map(set, find_texts(project, "letter 1", "letter 2")))
    process = project.manage_quickly("belay_jobs", "erase", "--tag=customer=1", check=False)
    assert f"Job {shared} remains: it also has data with other tags" in process.stdout
    assert find_text(project, "letter 1") == [shared]
    code = "print([one.id for one in client.list_jobs() if '$part:' in str(one.job.meta)])"
    assert json.loads(call(project, code)) == [shared]


@pytest.mark.release
@both_storages
@pytest.mark.parametrize("is_tagged_later", [False, True])
def test_tags_of_later_calls_reach_no_other_call(project, is_tagged_later):
    settings = """
        import os
        BELAY["TAGS"] = [] if os.path.exists(os.path.join(os.path.dirname(__file__), "no-tags")) else ["customer"]
    """
    create(project, MAILING_TASKS, settings=settings)
    if is_tagged_later:
        project.write("no-tags", "")
    call(
        project,
        """
        chain(start.s(), group(mail.s(7, "letter 7"), start.s("shared 1")))()
        chord([start.s()], group(mail.s(7, "letter 7"), start.s("shared 2")))()
        start.apply_async(link_error="shop.tasks.start")
        """,
    )
    project.start_worker()
    project.until(lambda: all(job["state"] == "succeeded" for job in project.jobs()))
    call(project, 'chain(start.s().set(countdown=3600), mail.s(7, "letter 7"))()')
    if is_tagged_later:
        (project.path / "no-tags").unlink()
        project.manage_quickly("belay_jobs", "tag")

    process = project.manage_quickly("belay_jobs", "erase", "--tag=customer=7", check=False)
    assert "remains: only a later call in its message has the tags" in process.stdout
    assert [len(ids) for ids in find_texts(project, "letter 7", "shared 1", "shared 2")] == [1, 1, 1]
    project.manage_quickly("belay_jobs", "erase", "--tag=customer=7", "--cancel-all")
    assert find_text(project, "letter 7") == []


@both_storages
def test_retry_is_an_attempt_of_the_same_job(project):
    tasks = """
        from django_belay import step

        @step
        def prepare() -> str:
            note("prepared")
            return "ready"

        @app.task(bind=True, max_retries=None)
        def flaky(self, tries):
            prepare()
            if self.request.retries < tries:
                raise self.retry(exc=KeyError("not yet"), countdown=0)

        @app.task
        def broken():
            return 1 / 0
    """
    create(project, tasks, celery={"ISOLATION": "thread"})
    call(project, "flaky.delay(2); flaky.delay(25); broken.delay()")
    log = project.work()
    assert summary(project) == [
        ("flaky", "succeeded", 3),
        ("flaky", "succeeded", 19),
        ("broken", "failed", 1),
    ]
    assert project.jobs()[0]["errors"] == ["KeyError 'not yet'"] * 2
    history = """
        from django.utils.timezone import now, timedelta
        from django_belay.queries.history import add_up, read_series
        total = add_up(read_series(now() - timedelta(hours=1), now() + timedelta(hours=1), now=now()).values())
        print(total["succeeded"], total["retried"], total["failed"])
    """
    assert call(project, history) == "2 20 1"
    assert project.notes() == ["prepared"] * 2
    assert log.count("return 1 / 0") == 1


def test_process_is_reused_until_it_reaches_its_task_limit(project):
    tasks = """
        @app.task
        def work():
            note(f"task {os.getpid()}")

        signals.worker_process_init.connect(lambda **_: note(f"init {os.getpid()}"), weak=False)
        signals.worker_process_shutdown.connect(lambda **_: note(f"exit {os.getpid()}"), weak=False)
    """
    create(project, tasks, "CELERY_WORKER_CONCURRENCY = 1; CELERY_WORKER_MAX_TASKS_PER_CHILD = 2")
    call(project, "group(work.s() for _ in range(3))()")
    assert "belay.W019" not in project.work()
    events, pids = zip(*map(str.split, project.notes()), strict=True)
    assert events == ("init", "task", "task", "exit", "init", "task", "exit")
    assert len(set(pids[:4])) == len(set(pids[4:])) == 1
    assert pids[0] != pids[4]


def test_queues_of_tasks_and_periodic_tasks_have_celerys_concurrency(project):
    settings = """
        CELERY_WORKER_CONCURRENCY = 3
        CELERY_BEAT_SCHEDULE = {"sum": {"task": "shop.tasks.add", "schedule": 9e6, "options": {"queue": "night"}}}
    """
    create(project, settings=settings)
    assert "celery (concurrency 3), default (concurrency 10), night (concurrency 3)" in project.work()
    assert "celery (concurrency 7), default (concurrency 10)" in project.work("--concurrency", "7")


def test_celery_queue_named_default_keeps_its_concurrency(project):
    create(project, settings="CELERY_WORKER_CONCURRENCY = 1; CELERY_TASK_DEFAULT_QUEUE = 'default'")
    log = project.work()
    assert "Queues: default (concurrency 1)," in log
    assert "running jobs get 3600 s to finish" in log


def test_failed_task_does_not_run_again_if_its_ack_is_lost(project):
    tasks = """
        import logging

        class Die(logging.Handler):
            def emit(self, record):
                if "ZeroDivisionError" in repr(record.exc_info):
                    os.kill(os.getpid(), signal.SIGKILL)

        @app.task
        def broken():
            note("ran")
            logging.getLogger("django_belay.worker").addHandler(Die())
            return 1 / 0
    """
    create(project, tasks)
    call(project, "broken.delay()")
    project.work()
    assert summary(project) == [("broken", "failed", 2)]
    assert project.notes() == ["ran"]


def test_results_that_celery_would_discard_cause_no_errors(project):
    tasks = """
        @app.task(bind=True)
        def report(self):
            self.update_state(state="PROGRESS", meta=object())
            return object()
    """
    create(project, tasks)
    code = """
        from django_belay.testing import drain
        report(), report.apply().get()
        print(connection.connection)
        result = report.delay()
        drain()
        print(result.get())
    """
    assert call(project, code).startswith("None\n<object object at ")


def test_worker_log(project):
    tasks = """
        from celery.utils.log import get_task_logger

        @app.task(bind=True, throws=(KeyError,))
        def sold_out(self):
            if not self.request.retries:
                get_task_logger(__name__).warning("Low stock")
                raise self.retry(countdown=0.01)
            raise KeyError("sold out")
    """
    create(project, tasks, "TIME_ZONE = 'Asia/Tokyo'")
    call(project, "sold_out.apply_async(task_id='t1')")
    log = project.work()
    assert log.count("shop.tasks.sold_out[t1]: Low stock") == 1
    assert "Traceback" not in log
    assert summary(project) == [("sold_out", "failed", 2)]
    [times] = re.findall(r"(?m)^(.{19})Z .* will be retried at (.{19})Z", log)
    logged_at, retry_at = map(datetime.fromisoformat, times)
    assert abs(retry_at - logged_at) < timedelta(minutes=5)


def test_testing_tools_accept_celery_tasks(project):
    create(project)
    project.write(
        "shop/tests.py",
        """
        from celery import chord
        from django.test import TestCase
        from django_belay.testing import BelayTestMixin, drain, run_inline
        from shop.tasks import add

        class Tests(BelayTestMixin, TestCase):
            def test_tools(self):
                add.delay(1, b=2)
                self.assertEnqueued(add, a=1, b=2)
                self.assertNotEnqueued(add, a=2)
                result = chord([add.s(1, 1)])(add.s([3]))
                drain(with_scheduled=True)
                self.assertEqual(result.get(), [2, 3])
                with run_inline():
                    self.assertEqual(add.delay(2, 2).get(), 4)
                with self.modify_settings(INSTALLED_APPS={"append": "django.contrib.humanize"}):
                    add.delay(5, 5)
                self.assertEnqueued(add, a=5)
        """,
    )
    assert "Ran 1 test" in project.manage("test", "shop").stderr


def test_check_reports_mistakes_in_the_setting(project):
    schedule = "CELERY_BEAT_SCHEDULE = {'sum': {'task': 'shop.tasks.add', 'schedule': 60}}"
    create(project, settings=schedule, celery={"ISOLATION": "threads"}, migrate=False)
    output = project.manage("check", check=False).stderr
    assert "belay.E003" in output
    assert "Traceback" not in output
    create(project, celery={"TASKS": ["shp.*"]}, migrate=False)
    assert "belay.W022" in project.manage("check").stderr


def test_admin_shows_the_name_arguments_and_traceback(project):
    settings = """
        INSTALLED_APPS += ["django.contrib." + name for name in ("admin", "auth", "contenttypes", "sessions", "messages")]
        MIDDLEWARE = [
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "django.contrib.messages.middleware.MessageMiddleware",
        ]
        TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True, "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
        }}]
        ROOT_URLCONF, ALLOWED_HOSTS, STATIC_URL = "urls", ["*"], "/static/"
    """
    project.write(
        "urls.py",
        """
        from django.contrib import admin
        from django.urls import path
        urlpatterns = [path("admin/", admin.site.urls)]
        """,
    )
    create(project, settings=settings)
    page = call(
        project,
        """
        import html
        from django.contrib.auth.models import User
        from django.test import Client
        from django_belay.testing import drain
        add.apply_async(("Zoë",), {"b": 2}, task_id="t1")
        drain()
        browser = Client()
        browser.force_login(User.objects.create_superuser("admin"))
        print(html.unescape(browser.get("/admin/belay/job/1/", follow=True).text))
        assert "/admin/belay/job/1/" in browser.get("/admin/belay/job/?q=t1", follow=True).text
        """,
    )
    for text in ("shop.tasks.add", "('Zoë',)", "{'b': 2}", "return a + b", "TypeError", "The task started"):
        assert text in page
    for text in ("content_encoding", '"celery":', "1 of 20"):
        assert text not in page


def test_task_can_be_sent_and_awaited_in_an_event_loop(project):
    create(project)
    project.start_worker()
    code = """
        import asyncio
        async def view():
            from shop.tasks import add
            return add.delay(1, 2).get(timeout=60)
        print(asyncio.run(view()))
    """
    assert call(project, code) == "3"


def test_option_that_cannot_be_stored_is_reported(project):
    create(project)
    code = """
        import logging, sys
        logging.basicConfig(stream=sys.stdout)
        add.apply_async((1, 2), owner=object())
    """
    assert "The task option 'owner' is not in request.properties" in call(project, code)
    assert summary(project) == [("add", "ready", 0)]


def test_cancelled_job_is_a_revoked_task(project):
    create(project)
    assert call(project, "result = add.delay(1, 2); get_job(1).cancel(); print(result.state)") == "REVOKED"


@pytest.mark.parametrize("accepted", [["json"], ["json", "pickle"]])
def test_pickle_is_read_only_if_the_project_accepts_it(project, accepted):
    tasks = """
        class Parcel:
            def __reduce__(self):
                return note, ("unpickled",)

        @app.task(serializer="pickle")
        def receive(parcel):
            pass
    """
    create(project, tasks, f"CELERY_ACCEPT_CONTENT = {accepted}")
    call(project, "receive.delay(Parcel())")
    log = project.work()
    [job] = project.jobs()
    if "pickle" in accepted:
        assert (job["state"], project.notes()) == ("succeeded", ["unpickled"])
    else:
        assert (job["state"], job["attempt"], project.notes()) == ("failed", 1, [])
        assert "ContentDisallowed" in job["errors"][0]
    assert ("belay.W020" in log) == ("pickle" in accepted)


def test_check_names_each_option_that_is_not_honored(project):
    settings = """
        CELERY_TASK_TRACK_STARTED = True
        CELERY_TASK_TIME_LIMIT = 60
        CELERY_TASK_ROUTES = {"shop.tasks.add": {"queue": "maths"}}
    """
    create(project, settings=settings)
    assert "no issues" in project.manage("check").stdout
    tasks = """
        @app.task(Request="shop.requests:Request")
        def custom():
            pass

        from celery import bootsteps

        class Serve(bootsteps.StartStopStep):
            def start(self, parent):
                pass

        app.steps["worker"].add(bootsteps.Step)
        app.steps["consumer"].add(Serve)

        @signals.worker_ready.connect
        @signals.heartbeat_sent.connect
        def announce(**kwargs):
            pass
    """
    settings += """
        CELERY_WORKER_CONCURRENCY = 4
        CELERY_BROKER_TRANSPORT_OPTIONS = {"visibility_timeout": 60}
        CELERY_RESULT_EXPIRES = 60
        CELERY_TASK_SEND_SENT_EVENT = True
    """
    create(project, tasks, settings, migrate=False)
    output = project.manage("check").stderr
    assert "Remove" not in output  # The project's code may read a setting.
    warnings = [line for line in output.splitlines() if "belay.W019" in line]
    assert sorted(line.partition("does not honor ")[2] for line in warnings) == [
        "receivers of the signal heartbeat_sent.",
        "the consumer bootsteps that start, stop or require another step.",
        "the setting broker_transport_options.",
        "the setting result_expires.",
        "the setting task_send_sent_event.",
        "the setting worker_concurrency.",
        "the task option Request of shop.tasks.custom.",
    ]
    call(project, "add.delay(1, 2)")
    assert summary(project) == [("add", "ready", 0)]


def test_check_accepts_settings_that_ask_for_what_the_bridge_does(project):
    met = {  # Each setting has a value that the bridge meets, and one that it does not.
        "worker_hijack_root_logger": (False, True),
        "broker_connection_retry_on_startup": (True, False),
        "worker_log_color": (False, True),
        "worker_prefetch_multiplier": (1, 8),
        "worker_pool": ("threads", "gevent"),
        "worker_concurrency": (4, 5),
        "worker_soft_shutdown_timeout": (20, 21),
        "result_expires": (7200, 60),
    }
    belay = """
BELAY["CELERY"]["ISOLATION"] = "thread"
BELAY.update(CONCURRENCY=4, SHUTDOWN_GRACE=20, SIGNAL_TTL=7200, RETENTION={"succeeded": 7200})
CELERY_TASK_ROUTES = {"shop.tasks.add": {"queue": "maths"}}
"""

    def check(index):
        lines = [f"CELERY_{name.upper()} = {values[index]!r}" for name, values in met.items()]
        create(project, settings=belay + "\n".join(lines), migrate=False)
        return set(re.findall(r"does not honor the setting (\w+)", project.manage("check").stderr))

    assert check(0) == set()
    assert check(1) == met.keys() - {"worker_hijack_root_logger"}  # A default is never reported.


def test_task_module_that_cannot_be_imported_stops_only_the_worker(project):
    create(project, "import missing_dependency")
    assert "belay.W018" in project.manage("check").stderr
    done = project.manage("belay_worker", "--until-empty", check=False)
    assert done.returncode != 0
    assert "No module named 'missing_dependency'" in done.stderr


def start_celery_worker(project):
    command = [sys.executable, "-m", "celery", "--app=site_celery", "worker", "--concurrency=1"]
    environment = {**project.environment, "DJANGO_SETTINGS_MODULE": "settings"}
    return running(command, project.path / "worker.log", cwd=project.path, env=environment)


def test_selected_tasks_mix_with_tasks_on_the_broker(project, redis_url):
    tasks = """
        def visit(self, *before):
            return [*before, self.request.hostname.partition("@")[0]]

        moved, kept = (app.task(visit, bind=True, name=name) for name in ("moved", "kept"))
    """
    settings = (
        f"CELERY_BROKER_URL = CELERY_RESULT_BACKEND = {redis_url!r}; CELERY_TASK_DEFAULT_QUEUE = 'mixed'"
    )
    create(project, tasks, settings, celery={"TASKS": ["mov*"], "QUEUES": ["mail"]})
    code = """
        print(chain(kept.s(), moved.s(), kept.s())().get(timeout=60))
        print(chord([kept.s(), kept.s().set(queue="mail")])(moved.s()).get(timeout=60))
        for _ in range(60):  # The worker may not have written a heartbeat yet.
            if len(names := app.control.inspect(limit=2).ping() or ()) == 2:
                break
        print(*sorted(name.partition("@")[0] for name in names))
    """
    project.start_worker()
    with start_celery_worker(project):
        assert call(project, code).splitlines() == [
            "[[['celery'], 'belay'], 'celery']",
            "[[['celery'], ['belay']], 'belay']",
            "belay celery",
        ]


def test_celery_worker_can_empty_the_broker_after_the_switch(project, redis_url):
    create(project, settings=f"CELERY_BROKER_URL = {redis_url!r}; CELERY_TASK_DEFAULT_QUEUE = 'old'")
    project.write("before.py", "from settings import *\nBELAY = {}")
    code = "from shop.tasks import *; chain(add.s(1, 1), add.s(2))()"
    project.manage("shell", "--settings=before", "-c", code)
    assert summary(project) == []
    with start_celery_worker(project) as worker:
        project.until(lambda: worker.poll() is not None or project.sql("SELECT 1 FROM belay_jobs"))
    assert summary(project) == [("add", "ready", 0)]


def test_django_celery_results_keeps_working(project):
    settings = """
        INSTALLED_APPS += ["django_celery_results"]
        CELERY_RESULT_BACKEND = "django-db"
    """
    tasks = """
        @app.task
        def total(numbers):
            return sum(numbers)

        @signals.task_success.connect
        def die(sender, result, **kwargs):
            if result == 10:  # A crash must not turn a stored success into a failure.
                os.kill(os.getpid(), signal.SIGKILL)
    """
    create(project, tasks, settings)
    project.start_worker()
    code = """
        from django_celery_results.models import TaskResult
        print(chord([add.s(1, 2), add.s(3, 4)])(total.s()).get(timeout=60))
        add.delay(1, "").get(timeout=60, propagate=False)
        get_job(3).result(timeout=60)
        print(*sorted(TaskResult.objects.values_list("status", flat=True)))
    """
    assert call(project, code).split() == ["10", "FAILURE", "SUCCESS", "SUCCESS", "SUCCESS"]


@pytest.mark.skipif(django.VERSION >= (6, 0), reason="django-celery-email 3.0 needs Django 5.2.")
def test_django_celery_email_runs_unchanged(project):
    """The app retries each message of a batch separately, with ``retry(throw=False)``."""
    settings = """
        INSTALLED_APPS += ["djcelery_email"]
        EMAIL_BACKEND = "djcelery_email.backends.CeleryEmailBackend"
        CELERY_EMAIL_BACKEND = "shop.tasks.FlakyBackend"
        CELERY_EMAIL_TASK_CONFIG = {"default_retry_delay": 0, "queue": "mail"}
    """
    tasks = """
        from django.core.mail.backends.base import BaseEmailBackend

        class FlakyBackend(BaseEmailBackend):
            def send_messages(self, messages):
                [message] = messages
                if not Path(message.subject).exists():
                    Path(message.subject).touch()
                    raise OSError("The server is busy.")
                note(message.subject)
                return 1
    """
    create(project, tasks, settings)
    mails = [[subject, "Hello", "shop@example.com", ["ada@example.com"]] for subject in ("one", "two")]
    call(project, f"from django.core.mail import send_mass_mail; send_mass_mail({json.dumps(mails)})")
    project.work()
    assert sorted(project.notes()) == ["one", "two"]


@both_storages
def test_locked_task_is_sent_once_when_its_transaction_ends(project, redis_url):
    tasks = """
        from celery_once import QueueOnce
        from celery_singleton import Singleton

        def refresh(key):
            pass

        once = app.task(refresh, name="once", base=QueueOnce, once={"graceful": True})
        single = app.task(refresh, name="single", base=Singleton)
        own = app.task(refresh, name="own", survives_rollback=True)
    """
    socket = redis_url.removeprefix("redis+socket://")
    settings = f"""
        CELERY_SINGLETON_BACKEND_URL = "unix://{socket}"
        CELERY_ONCE = {{"backend": "celery_once.backends.Redis", "settings": {{"url": {redis_url!r}}}}}
    """
    create(project, tasks, settings)
    code = """
        from concurrent.futures import ThreadPoolExecutor
        from django_belay.db import storage_for_client
        from django_belay.storage.base import JobFilter

        def count():
            list_jobs = lambda: storage_for_client().storage.list_jobs(JobFilter(), limit=99)
            return len(ThreadPoolExecutor().submit(list_jobs).result())

        with transaction.atomic():
            once.delay(f"commit {os.getpid()}")
            print(count())
        with transaction.atomic():
            with transaction.atomic():
                single.delay(f"savepoint {os.getpid()}")
                transaction.set_rollback(True)
        with transaction.atomic():
            for task in (once, single, own):
                task.delay(f"rollback {os.getpid()}")
            add.delay(1, 1)
            transaction.set_rollback(True)
    """
    assert call(project, code) == "0"
    assert sorted(kind for kind, *_ in summary(project)) == ["once", "once", "own", "single", "single"]


@both_storages
def test_task_is_sent_from_a_failed_transaction(project):
    create(project)
    project.write(
        "shop/tests.py",
        """
        from django.db import DatabaseError, transaction
        from django.test import TestCase
        from django_belay.testing import BelayTestMixin
        from shop.tasks import add, query

        def handle_error():
            with transaction.atomic():
                try:
                    query("SELECT 1 / 0")
                except DatabaseError:
                    add.delay(1, 1)
                transaction.set_rollback(True)
                add.delay(2, 2)

        class Tests(BelayTestMixin, TestCase):
            def test_1_sent(self):
                handle_error()
                self.assertEnqueued(add, a=1)
                self.assertEnqueued(add, a=2)

            def test_2_not_leaked(self):
                self.assertNotEnqueued(add)
        """,
    )
    call(project, "from shop.tests import handle_error; handle_error()")
    assert summary(project) == [("add", "ready", 0)] * 2
    assert "Ran 2 tests" in project.manage("test", "shop").stderr


@both_storages
def test_task_carries_seven_megabytes(project):
    tasks = """
        @app.task(bind=True)
        def size(self, data):
            if not self.request.retries:
                raise self.retry(countdown=0)
            return len(data)
    """
    create(project, tasks)
    data = "os.urandom(7_000_000)" if project.storage == "postgres" else "bytes(range(250)) * 28_000"
    code = f"from django_belay.testing import drain; result = size.delay({data}); drain(with_scheduled=True); print(result.get())"
    assert call(project, code) == "7000000"


def test_check_reports_eager_mode_except_in_tests(project):
    create(project, settings="CELERY_TASK_ALWAYS_EAGER = True", migrate=False)
    assert "belay.W029" in project.manage("check").stderr
    done = project.manage("test", "shop")
    assert "no issues" in done.stdout + done.stderr


def test_health_checks_see_a_worker_only_once_it_runs(project):
    create(project, NODE_NAME="web1")
    assert (
        call(project, "print(app.control.ping(timeout=0), app.control.inspect(timeout=0).ping())")
        == "[] None"
    )
    worker = project.start_worker()
    project.write("probe.py", "import django\nfrom site_celery import app\ndjango.setup()")
    project.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    command = [
        sys.executable,
        "-m",
        "celery",
        "-A",
        "probe",
        "inspect",
        "ping",
        "-t",
        "60",
        "-d",
        "celery@web1",
    ]
    done = subprocess.run(command, cwd=project.path, env=project.environment, capture_output=True, text=True)
    assert "celery@web1: OK" in done.stdout, done.stderr
    code = """
        print(app.control.ping(["celery@web2"], timeout=0), app.control.inspect(pattern="x*").ping())
        print(app.control.inspect().ping())
        add.apply_async((1, 2), task_id="later", countdown=3600)
        print(app.control.inspect().query_task("later")["belay@web1"]["later"][0])
    """
    assert call(project, code).splitlines() == ["[] None", "{'belay@web1': {'ok': 'pong'}}", "scheduled"]
    worker.terminate()
    worker.wait()
    assert call(project, "print(app.control.ping(timeout=0))") == "[]"


@pytest.mark.parametrize("backend", ["own", "redis", "django-db"])
def test_cancelling_revokes_the_task_and_fails_its_chord(project, redis_url, backend):
    url = {"own": None, "redis": redis_url}.get(backend, backend)
    tasks = """
        @app.task(bind=True)
        def poll(self):
            note("polling")
            wait_for("resume")
            raise self.retry(countdown=3600)
    """
    settings = f"INSTALLED_APPS += ['django_celery_results']; CELERY_RESULT_BACKEND = {url!r}"
    create(project, tasks, settings, celery={"ISOLATION": "thread"})
    project.start_worker()
    code = """
        from django_belay import bulk
        running = poll.delay()
        first = add.s(1, 1).set(countdown=3600, task_id=f"first {os.getpid()}")
        body = chord([first | add.s(1), add.s(2, 2).set(countdown=3600)])(add.si(0, 0))
        wait_for("notes")
        get_job(1).cancel()
        Path("resume").touch()
        list(bulk.cancel(bulk.where(kind="shop.tasks.add")))
        for result in (running, AsyncResult(first.id), body):
            result.get(timeout=60, propagate=False)
            print(result.state)
    """
    assert call(project, code).split() == ["REVOKED", "REVOKED", "FAILURE"]
    shown = project.manage("belay_jobs", "show", "1").stdout + project.manage("belay_jobs", "list").stdout
    assert "The task started" in shown
    for text in ("content_encoding", "max_attempts", "/20"):
        assert text not in shown


def test_cancelling_chord_unlock_fails_the_chord(project):
    create(project)
    code = """
        from django_belay import bulk
        body = chord([add.s(1, 1), add.s(2, 2)])(add.si(0, 0))
        list(bulk.cancel(bulk.where(kind="celery.chord_unlock")))
        print(body.state)
    """
    assert call(project, code) == "FAILURE"


def test_cancelled_task_is_revoked_although_its_worker_dies(project, redis_url):
    tasks = """
        @app.task
        def hang():
            note("started")
            wait_for("never")
    """
    create(project, tasks, f"CELERY_RESULT_BACKEND = {redis_url!r}", **QUICK_RECLAIM)
    worker = project.start_worker()
    task_id = call(project, "print(hang.delay().id); wait_for('notes'); get_job(1).cancel()")
    kill(worker)
    project.start_worker()
    code = f"print(repr(AsyncResult({task_id!r}).get(timeout=60, propagate=False)))"
    assert call(project, code) == "TaskRevokedError('cancelled')"


def test_partition_reads_the_tasks_argument(project):
    tasks = """
        @app.task(bind=True)
        def sync(self, number, shop="main"):
            return shop
    """
    queues = {"celery": {"partition": ("input", "shop")}}
    create(project, tasks, 'CELERY_BROKER_URL = "memory://"\n', QUEUES=queues)
    code = """
        from uuid import UUID
        from django_belay import client
        from django_belay.testing import drain
        sync.delay(1, "a"), sync.delay(2, shop=UUID(int=0)), sync.delay(3), add.delay(1, 2)
        drain()
        print([(row.input.get("shop", "")[:4], row.state) for row in map(client.get_row, range(1, 5))])
    """
    assert call(project, code) == str([(shop, "succeeded") for shop in ("a", "0000", "main", "")])


def test_job_that_resumes_does_not_send_its_task_again(project):
    tasks = """
        from django_belay import job

        @job
        def fulfill(ctx):
            add.delay(1, 2)
            ctx.wait_signal("packed")
    """
    create(project, tasks)
    job_id = call(project, "print(fulfill.enqueue().id)")
    project.work()
    project.manage("belay_signal", "send", job_id, "packed")
    project.work()
    assert sorted(row[:2] for row in summary(project)) == [("add", "succeeded"), ("fulfill", "succeeded")]


def test_task_that_returns_early_is_not_reported_until_that_is_accepted(project):
    tasks = """
        from django_belay import step

        @step
        def charge():
            note("charge")

        @app.task
        def check():
            return "checked"

        @app.task(bind=True)
        def order(self):
            check(), check.apply()
            if self.request.retries == 2:
                return
            charge()
            raise self.retry(countdown=0)

        @app.task
        def on_success(result):
            note("callback")
    """
    create(project, tasks)
    call(project, "order.apply_async(task_id='a', link=on_success.s())")
    project.work()
    assert (summary(project)[0][1], project.notes()) == ("paused", ["charge"])
    call(project, "from django_belay import client; client.list_jobs()[0].accept_divergence()")
    project.work()
    assert (summary(project)[0][1], project.notes()) == ("succeeded", ["charge", "callback"])


@both_storages
def test_mismatch_freezes_a_task_and_an_isolated_job_without_reporting_a_failure(project):
    tasks = """
        from django_belay import current_context, job, step

        @step
        def refund():
            note("refund")

        @step(undo=refund)
        def charge(amount):
            note("charge")

        def buy():
            charge(2 if os.path.exists("bad release") else 1)
            current_context().wait_signal("delivered")

        isolated = job(kind="isolated", isolation="process", max_attempts=1)(lambda: buy())

        @app.task(autoretry_for=(Exception,))
        def order():
            buy()

        @app.task
        def on_error(request, error, traceback):
            note("errback")
    """
    create(project, tasks, QUEUES={"celery": 1, "default": 1})
    call(project, "order.apply_async(task_id='a', link_error=on_error.s()); isolated.enqueue()")
    project.work()
    project.write("bad release")
    call(project, "from django_belay import client\nfor one in client.list_jobs(): one.signal('delivered')")
    assert project.work().count("is frozen, because") == 2
    assert summary(project) == [("order", "paused", 0), ("isolated", "paused", 0)]
    assert call(project, "print(AsyncResult('a').ready())").strip() == "False"
    (project.path / "bad release").unlink()
    project.manage("belay_jobs", "unfreeze", "--auto-frozen")
    project.work()
    assert summary(project) == [("order", "succeeded", 1), ("isolated", "succeeded", 1)]
    assert project.notes() == ["charge", "charge"]


@both_storages
def test_step_in_a_task_waits_for_its_quota_and_its_cap(project):
    tasks = """
        from django_belay import Cost, rates, step

        @step(rate=["gpt", "plan"], rate_key="tenant", cost=lambda _: Cost(usd=1))
        def ask(tenant, number):
            note(f"start {number}")
            time.sleep(0.2)
            note("end")

        @app.task(bind=True, autoretry_for=(Exception,))
        def research(self, tenant):
            for number in range(3):
                ask(tenant, number)
            return self.request.retries
    """
    rates = {"gpt": {"running": 1}, "plan": {"usd": 2, "resets": "monthly", "per_key": True}}
    create(project, tasks, QUEUES={"celery": 2}, RATES=rates)
    ids = call(project, "print(research.delay(7).id, research.delay(8).id)").split()
    project.start_worker()
    project.until(lambda: len(project.notes()) >= 8 and [one[1] for one in summary(project)] == ["ready"] * 2)
    output = call(
        project,
        f"""
        for tenant, task_id in zip((7, 8), {ids}):
            before = rates.get_usage("plan", key=tenant).usd
            rates.put("plan", key=tenant, usd=9)
            retries = AsyncResult(task_id).get(timeout=60)
            print(int(before), retries, int(rates.get_usage("plan", key=tenant).usd))
        """,
    )
    assert output.splitlines() == ["2 0 3"] * 2
    assert project.notes()[1::2] == ["end"] * 6
    assert sorted(project.notes()[::2]) == [f"start {number}" for number in (0, 0, 1, 1, 2, 2)]


def test_task_of_a_module_that_fails_to_import_hides_its_arguments(project):
    tasks = """
        from django.views.decorators.debug import sensitive_variables

        KEY = os.environ["KEY"]

        @app.task
        @sensitive_variables("card")
        def pay(card): ...
    """
    project.environment["KEY"] = "key"
    create(project, tasks)
    job_id = call(project, "pay.delay('SECRET'); print(client.list_jobs()[0].id)")
    del project.environment["KEY"]
    shown = project.manage_quickly("belay_jobs", "show", job_id).stdout
    assert ("shop.tasks.pay" in shown, "SECRET" in shown) == (True, False)
