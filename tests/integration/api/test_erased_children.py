"""Erasing a child job removes its error from its ancestors, without changing what an unfinished one replays."""

import logging
from contextlib import suppress

import pytest

from django_belay import client, job, step
from django_belay.db import storage_for_client
from django_belay.exceptions import ChildrenFailed, JobError, JobFailed
from django_belay.testing import override_belay
from tests.integration.api import programs
from tests.integration.api.programs import do, do_in_retry, done, finish, start

clock = programs.clock
logger = logging.getLogger("shop.jobs")


@job(kind="erased.greet", max_attempts=1)
def greet(ctx, name: str):
    if name.startswith("cancel"):
        ctx.cancel(f"{name} has left.")
    raise ValueError(f"No mailbox for {name}.")


@job(kind="erased.middle", max_attempts=1)
def middle(ctx, name: str):
    ctx.call(greet, name)


@job(kind="erased.continues", max_attempts=1)
def continues(ctx, name: str, is_first: bool = True):
    if is_first:
        ctx.continue_as_new(name=name, is_first=False)
    ctx.call(greet, name)


@job(kind="erased.rewords", max_attempts=1)
def rewords(ctx, name: str):
    raise RuntimeError(describe_failure(ctx, name).upper())


@job(kind="erased.recovers", max_attempts=2)
def recovers(ctx):
    if ctx.attempt == 1:
        raise ValueError("Not yet.")


def fails(ctx, name):
    ctx.map_children("greet", greet, [{"name": name}])


def wraps(ctx, name):
    try:
        ctx.call(greet, name)
    except Exception as error:
        raise RuntimeError(f"Could not greet: {error!r}") from error


def carries_on(ctx, name):
    try:
        step(max_attempts=2)(lambda: wraps(ctx, name))()
    except RuntimeError as error:
        logger.warning("Skipped: %s", error, exc_info=True)
        done.append(str(error).rpartition(" ")[2])
    do("rest")


def calls_in_a_named_step(ctx, name):
    with suppress(RuntimeError):
        ctx.step("greet", lambda: wraps(ctx, name))
    do("rest")


def waits_in_a_step(ctx, name):
    ctx.spawn("greet", greet, {"name": name})
    with suppress(ChildrenFailed):
        step(max_attempts=2)(lambda: ctx.wait_children("greet"))()
    do("rest")


def calls_in_nested_named_steps(ctx, name):
    def inner():
        raise RuntimeError(describe_failure(ctx, name))

    with suppress(RuntimeError):
        ctx.step("outer", lambda: ctx.step("inner", inner))
    do("rest")


def rewords_outside_a_nested_named_step(ctx, name):
    def outer():
        try:
            ctx.step("inner", lambda: ctx.call(greet, name))
        except JobError as error:
            message = get_message(error)
        raise RuntimeError(message)

    with suppress(RuntimeError):
        ctx.step("outer", outer)
    do("rest")


def calls_in_a_step_with_a_long_name(ctx, name):
    with suppress(JobFailed):
        ctx.step("x" * 250, lambda: ctx.call(middle, name))
    do("rest")


def collects_in_a_step(ctx, name):
    def collect():
        [error] = ctx.wait_children("greet", return_exceptions=True)
        raise RuntimeError("Not greeted.") from error

    ctx.spawn("greet", greet, {"name": name})
    with suppress(RuntimeError):
        ctx.step("collect", collect)
    do("rest")


def rewords_what_it_collects(ctx, name):
    def collect():
        try:
            ctx.wait_children("greet")
        except ChildrenFailed as error:
            raise RuntimeError(f"Not greeted: {error}") from None

    ctx.spawn("greet", greet, {"name": name})
    with suppress(RuntimeError):
        ctx.step("collect", collect)
    do("rest")


def rewords_the_error_of_a_continued_job(ctx, name):
    def call():
        try:
            ctx.call(continues, name)
        except JobError as error:
            raise RuntimeError(f"Not greeted: {error}") from None

    with suppress(RuntimeError):
        ctx.step("call", call)
    do("rest")


def has_a_grandchild(ctx, name):
    with suppress(JobFailed):
        step(lambda: ctx.call(middle, name))()
    do("rest")


def quotes_in_its_error(ctx, name):
    try:
        ctx.call(greet, name)
    except JobError as error:
        ctx.fail(f"Stopped, because {get_message(error)}")


def quotes_in_its_log(ctx, name):
    logger.warning("%s", describe_failure(ctx, name).upper())
    do("rest")


def has_a_parent_that_rewords(ctx, name):
    with suppress(JobError):
        step(lambda: ctx.call(rewords, name))()
    do("rest")


def describe_failure(ctx, name):
    try:
        ctx.call(greet, name)
    except JobError as error:
        return get_message(error)


def get_message(error):
    return error.errors[-1].get("error") or error.errors[-1]["reason"]


def read_all(job_id):
    storage = storage_for_client().storage
    row = storage.get_job(job_id)
    steps, signals = storage.get_steps(job_id), storage.list_signals(f"job:{job_id}")
    return repr([row.errors, row.result, steps, signals, list(client.get(job_id).events())])


def get_child(name):
    [child] = [one for one in client.list_jobs(kind="erased.greet") if one.job.input == {"name": name}]
    return child


@pytest.mark.first_case
@pytest.mark.parametrize("name", ["Ada Byron", 'cancel "Ada Byron"'])
@pytest.mark.parametrize(
    "function",
    [
        fails,
        wraps,
        carries_on,
        calls_in_a_named_step,
        waits_in_a_step,
        calls_in_nested_named_steps,
        rewords_outside_a_nested_named_step,
        calls_in_a_step_with_a_long_name,
        collects_in_a_step,
        rewords_what_it_collects,
        rewords_the_error_of_a_continued_job,
        has_a_grandchild,
        quotes_in_its_error,
        quotes_in_its_log,
        has_a_parent_that_rewords,
    ],
)
@override_belay(JOB_LOGS=True)
def test_error_is_removed_from_every_ancestor(function, name, caplog):
    parent = start(lambda ctx: function(ctx, name), max_attempts=1)
    finish(parent)
    child = get_child(name)
    ids = {parent.id, child.job.parent_id}
    assert all("BYRON" in read_all(pk).upper() for pk in ids)
    child.erase_payload()
    for pk in ids:
        assert ("BYRON" in read_all(pk).upper(), f"Job {pk} keeps its own data" in caplog.text) == (
            False,
            True,
        )


@override_belay(JOB_LOGS=True)
def test_encrypted_ancestor_loses_its_errors_and_log():
    name = "Ada B"
    parent = start(lambda ctx: [carries_on(ctx, name), wraps(ctx, "Bob C")], encrypted=True, max_attempts=1)
    finish(parent)
    assert '"$enc"' in read_all(parent.id)
    client.list_jobs(kind="erased.greet")[-1].erase_payload()
    storage = storage_for_client().storage
    records = [
        one.value for one in storage.get_steps(parent.id) if one.name.startswith(("$failed", "$retry"))
    ]
    assert (len(records), any(b'"$enc"' in one for one in records)) == (2, False)
    assert ("$enc" in repr(parent.refresh().job.errors), storage.get_logs([parent.id])) == (False, [None])


def test_encrypted_ancestor_loses_a_childs_error_that_left_nested_steps():
    def main(ctx):
        with suppress(JobFailed):
            ctx.step("outer", lambda: ctx.step("inner", lambda: ctx.call(greet, "Ada B")))

    parent = start(main, encrypted=True)
    finish(parent)
    client.list_jobs(kind="erased.greet")[0].erase_payload()
    steps = storage_for_client().storage.get_steps(parent.id)
    assert [b'"$enc"' in one.value for one in steps if one.name.startswith("$failed")] == [False]


def test_ancestor_keeps_its_own_data_and_the_classes_of_its_errors():
    def main(ctx):
        ctx.publish(do(describe_failure(ctx, "Ada B")))
        raise RuntimeError("An error of its own.")

    parent = start(main, max_attempts=1)
    finish(parent)
    get_child("Ada B").erase_payload()
    assert (parent.published(), parent.steps()[-1].value) == ("No mailbox for Ada B.",) * 2
    [entry] = parent.refresh().job.errors
    assert (entry["type"], entry["error"], entry["traceback"]) == ("RuntimeError", "$erased", "$erased")
    assert entry["location"].endswith("in main")


def test_recorded_outcomes_of_other_children_stay():
    inputs = [{"name": "Ada B"}, {"name": "Bob C"}]
    parent = start(
        lambda ctx: [ctx.map_children("greet", greet, inputs, return_exceptions=True), do("rest")][1]
    )
    finish(parent)
    get_child("Ada B").erase_payload()
    assert [name in read_all(parent.id) for name in ("Ada B", "Bob C")] == [False, True]


@override_belay(JOB_LOGS=True)
def test_child_that_succeeded_on_a_retry_leaves_its_parents_log_alone(caplog):
    parent = start(lambda ctx: [ctx.call(recovers), logger.warning("All sent.")])
    finish(parent)
    [child] = client.list_jobs(kind="erased.recovers")
    child.erase_payload()
    assert ("All sent." in read_all(parent.id), "keeps its own data" in caplog.text) == (True, False)


def test_error_of_a_child_that_has_since_succeeded_is_removed():
    parent = start(lambda ctx: ctx.call(recovers.using(max_attempts=1)), max_attempts=1)
    finish(parent)
    [child] = client.list_jobs(kind="erased.recovers")
    child.retry()
    finish(child)
    assert (child.state, "Not yet" in read_all(parent.id)) == ("succeeded", True)
    child.erase_payload()
    assert "Not yet" not in read_all(parent.id)


def test_unfinished_parent_replays_the_message_that_it_caught():
    name = "Ada B"
    parent = start(lambda ctx: [carries_on(ctx, name), ctx.wait_signal("go")])
    while "rest" not in done:
        programs.drain(with_scheduled=True, limit=1)
    child = client.list_jobs(kind="erased.greet")[-1]
    child.erase_payload()
    assert (finish(parent), parent.job.errors, done[-1]) == ("succeeded", [], done[0])
    for child in client.list_jobs(kind="erased.greet"):
        child.erase_payload()
    assert name not in read_all(parent.id)


def test_retried_parent_reads_its_erased_records():
    def main(ctx):
        try:
            step(fails)(ctx, "Ada B")
        except ChildrenFailed as error:
            done.append((str(error.failures[0]).rpartition(": ")[2], error.failures[0].errors[-1]["error"]))
        do_in_retry("rest")

    parent = start(main, max_attempts=1)
    get_child("Ada B").erase_payload()
    parent.retry()
    assert (finish(parent), done[-2:]) == ("succeeded", [("$erased", "$erased"), "rest"])


class Declined(Exception):
    def __init__(self, code):
        super().__init__(code)
        self.code = code


def declines(ctx):
    raise Declined("expired card")


def declines_after_another_child(ctx):
    describe_failure(ctx, "Bob C")
    declines(ctx)


@pytest.mark.first_case
@pytest.mark.parametrize("function", [declines, declines_after_another_child])
def test_retried_parent_replays_the_exceptions_of_its_other_steps(function):
    def main(ctx):
        with suppress(ChildrenFailed):
            step(fails, max_attempts=1)(ctx, "Ada B")
        try:
            step(function, max_attempts=1)(ctx)
        except Declined as error:
            done.append((error.code, str(error)))
        do_in_retry("rest")

    parent = start(main, max_attempts=1)
    get_child("Ada B").erase_payload()
    assert "Ada B" not in read_all(parent.id)
    parent.retry()
    assert (finish(parent), done[-2:]) == ("succeeded", [("expired card", "expired card"), "rest"])


@pytest.mark.first_case
@pytest.mark.parametrize("call", [lambda ctx: ctx.step("pay", declines, ctx), step(declines, max_attempts=1)])
def test_retried_step_replays_the_exception_of_a_step_beside_the_child(call):
    def checkout(ctx):
        try:
            call(ctx)
        except Declined as error:
            code = error.code
        describe_failure(ctx, "Ada B")
        do_in_retry("rest")
        return code

    parent = start(step(checkout, max_attempts=1), max_attempts=1)
    get_child("Ada B").erase_payload()
    parent.retry()
    assert (finish(parent), parent.result()) == ("succeeded", "expired card")


def declines_after_the_child(ctx):
    describe_failure(ctx, "Ada B")
    declines(ctx)


def declines_because_of_the_child(ctx):
    try:
        ctx.call(greet, "Ada B")
    except JobError as error:
        raise Declined("expired card") from error


@pytest.mark.parametrize("function", [declines_after_the_child, declines_because_of_the_child])
def test_step_that_called_the_child_keeps_the_rest_of_its_exception(function):
    def main(ctx):
        try:
            step(function, max_attempts=1)(ctx)
        except Declined as error:
            texts = [error.code, str(error)]
        do_in_retry("rest")
        return texts

    parent = start(main, max_attempts=1)
    get_child("Ada B").erase_payload()
    assert "Ada B" not in read_all(parent.id)
    parent.retry()
    assert (finish(parent), parent.result()) == ("succeeded", ["expired card"] * 2)


@pytest.mark.parametrize("encrypted", [False, True])
@pytest.mark.parametrize("other", ["Bob C", "Ada B"])
def test_retried_parent_reads_the_errors_of_its_other_children(encrypted, other):
    def main(ctx):
        errors = []
        for name in ("Ada B", other):
            try:
                step(lambda name: ctx.call(greet, name), max_attempts=1)(name)
            except JobFailed as error:
                errors.append(error)
        try:
            step(fails, max_attempts=1)(ctx, other)
        except ChildrenFailed as error:
            errors += error.failures
        do_in_retry("rest")
        return [[error.job_id, get_message(error)] for error in errors]

    parent = start(main, encrypted=encrypted, max_attempts=1)
    ids = sorted(child.id for child in client.list_jobs(kind="erased.greet"))
    client.erase_payload(ids[0])
    parent.retry()
    messages = ["$erased", *[f"No mailbox for {other}."] * 2]
    assert (finish(parent), parent.result()) == (
        "succeeded",
        list(map(list, zip(ids, messages, strict=True))),
    )


@job(kind="erased.raises", max_attempts=1)
def raises(message: str):
    raise ValueError(message)


def copies_in_a_step(ctx, message):
    """Let a step raise the bare message of a child's error, and return what the job catches."""
    try:
        ctx.call(raises, message)
    except JobError as error:
        copy = get_message(error)

    def decline():
        raise Declined(copy)

    try:
        step(decline, max_attempts=1)()
    except Declined as error:
        return error.code


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("No mailbox for Ada.", "$erased"),
        ("Job 9000 (print) has no mailbox for Ada.", "$erased"),
        ("budget_exceeded", "budget_exceeded"),
    ],
)
def test_copied_message_is_erased_unless_it_is_a_code(message, expected):
    parent = start(lambda ctx: [copies_in_a_step(ctx, message), do_in_retry("rest")][0], max_attempts=1)
    client.list_jobs(kind="erased.raises")[0].erase_payload()
    parent.retry()
    assert (finish(parent), parent.result()) == ("succeeded", expected)


def test_second_erasure_finds_the_message_in_the_recorded_outcome():
    parent = start(lambda ctx: [copies_in_a_step(ctx, "No mailbox for Ada."), ctx.wait_signal("never")])
    [child] = client.list_jobs(kind="erased.raises")
    child.erase_payload()
    parent.cancel()
    steps = storage_for_client().storage.get_steps
    assert any(b"for Ada" in one.value for one in steps(parent.id) if one.name.startswith("$failed"))
    child.erase_payload()
    assert not any(b"for Ada" in one.value for one in steps(parent.id) if one.name.startswith("$failed"))


@pytest.mark.parametrize(
    ("template", "other", "stays"),
    [
        ("{copy} Then: {error}", "Bob C", False),
        ("{error} Before: {copy}", "Bob C", False),
        ("{error} Before: {copy}", "Ada B", False),
        ("Then: {error}", "Ada B", True),
    ],
)
def test_message_stays_only_as_another_childs_error(template, other, stays):
    def greet_both(ctx):
        copy = describe_failure(ctx, "Ada B")
        try:
            ctx.call(greet, other)
        except JobError as error:
            raise Declined(template.format(copy=copy, error=error)) from None

    def main(ctx):
        try:
            step(greet_both, max_attempts=1)(ctx)
        except Declined as error:
            text = error.code
        do_in_retry("rest")
        return text

    parent = start(main, max_attempts=1)
    client.list_jobs(kind="erased.greet")[-1].erase_payload()
    parent.retry()
    assert (finish(parent), "Ada B" in parent.result()) == ("succeeded", stays)
