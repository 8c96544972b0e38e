"""An encrypted job's errors are stored only as ciphertext, and those who need the original get it."""

import logging
from contextlib import suppress
from io import StringIO

import pytest
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import transaction

from django_belay import Chunk, client, job, step
from django_belay._api.replay import build_services
from django_belay.contract.names import job_scope
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.execution.runner import Runner
from django_belay.exceptions import JobFailed
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.reserved import LOG_SIGNAL, STEP_ERRORS
from django_belay.testing import drain
from tests.admin.helpers import user_with
from tests.integration.manual_worker import claim, storage
from tests.project_kind import ADMIN

pytestmark = pytest.mark.django_db
logger = logging.getLogger("shop.accounts")

IBAN = "DE89370400440532013000"
seen = []


@pytest.fixture(autouse=True)
def with_a_key(settings, remove_log_handler):
    settings.BELAY = {**settings.BELAY, "ENCRYPTION_KEYS": [bytes(32)]}
    seen.clear()


class Rejected(Exception):
    def __init__(self, iban):
        super().__init__(f"{iban} is closed")
        self.iban = iban


def reject(iban):
    raise Rejected(iban)


@step(max_attempts=1)
def check(iban: str) -> None:
    reject(iban)


@step(max_attempts=2, backoff=["1h"])
def check_later(iban: str) -> None:
    reject(iban)


@step
def release() -> None:
    pass


@job(kind="secret.handler", max_attempts=1)
def handler(error: str):
    seen.append(error)
    raise ValueError(error)


@job(kind="secret.insert", encrypted=True, max_attempts=2, on_failure=handler)
def insert(iban: str):
    logger.warning("Opening %s", iban)
    with transaction.atomic():
        Group.objects.bulk_create([Group(name=iban), Group(name=iban)])


@job(kind="secret.run", encrypted=True, max_attempts=1)
def run(ctx, way: str, iban: str):
    WAYS[way](ctx, iban)


def catch_a_step(ctx, iban):
    try:
        check(iban)
    except Rejected as error:
        seen.append((str(error), error.iban))
    ctx.wait_signal("go")


def catch_a_named_step(ctx, iban):
    ctx.on_abort(release)
    with suppress(Rejected):
        ctx.step("check", reject, iban)
    release()
    ctx.wait_signal("never")


def freeze(ctx, iban):
    ctx.on_abort(release)
    reject(iban)


WAYS = {
    "fail": lambda ctx, iban: ctx.fail(f"{iban} is closed"),
    "retrying": lambda ctx, iban: check_later(iban),
    "caught": catch_a_step,
    "caught_named": catch_a_named_step,
    "frozen": freeze,
}


@job(kind="secret.parent", max_attempts=1)
def parent(ctx):
    @step(name="delegate", max_attempts=1)
    def delegate() -> None:
        ctx.call(run, "fail", IBAN)

    try:
        delegate()
    except JobFailed as error:
        seen.append(error.errors[-1]["error"])
        logger.exception("The child job has failed.")
    ctx.sleep("pause", "1h")
    ctx.call(run, "fail", IBAN)


@job(kind="secret.chunk", chunk=Chunk(size=2), max_attempts=1)
def chunk(items):
    logger.warning("Opening %s", items)
    reject(str(items))


def read_storage(job_ids):
    def read(job_id):
        signals = [storage().find_signal([job_scope(job_id)], name) for name in (LOG_SIGNAL, STEP_ERRORS)]
        return storage().get_job(job_id), [one.value for one in storage().get_steps(job_id)], signals

    return repr([(job.input, job.errors, *others) for job, *others in map(read, job_ids)])


def command(*arguments):
    wait_for_index()
    call_command("belay_jobs", *map(str, arguments), stdout=(output := StringIO()))
    return output.getvalue()


def get_page(user, path, model="job"):
    wait_for_index()
    response = user.get(f"{ADMIN}belay/{model}/{path}")
    assert response.status_code == 200
    return response.content.decode()


@pytest.mark.parametrize("way", WAYS)
def test_nothing_is_stored_or_logged_in_plain_text(way, caplog):
    handle = run.enqueue(way, IBAN)
    stored = read_storage(drain().job_ids)
    assert "(encrypted)" in stored
    assert IBAN not in stored + caplog.text
    assert (f"{IBAN} is closed" in command("show", handle.id)) == (not way.startswith("caught"))


def test_replay_gets_the_original_exception():
    handle = run.enqueue("caught", IBAN)
    drain()
    handle.signal("go")
    drain()
    assert seen == [(f"{IBAN} is closed", IBAN)] * 2


def test_only_the_jobs_own_page_and_its_handler_get_the_original(viewer):
    handle = insert.enqueue(IBAN)
    assert IBAN not in read_storage(drain(with_scheduled=True).job_ids)
    with pytest.raises(JobFailed, match=r"IntegrityError: \(encrypted\)$") as raised:
        handle.result(timeout=0)
    assert seen == [raised.value.errors[-1]["error"]]
    assert "unique constraint" in seen[0].lower()

    reader = user_with("view_job", "view_job_payload")
    own = [
        get_page(reader, f"{handle.id}/change/"),
        command("show", handle.id),
        command("show", handle.id, "--format=json"),
    ]
    for text in own:
        assert "unique constraint" in text.lower()
        assert f"Opening {IBAN}" in text
    for text in (get_page(reader, "?state=failed"), get_page(reader, "", "failure"), command("list")):
        assert "IntegrityError" in text
        assert "unique constraint" not in text.lower()
    assert IBAN not in get_page(viewer, f"{handle.id}/change/")


def test_plain_parent_can_read_the_error_but_stores_no_copy():
    handle = parent.enqueue()
    assert IBAN not in read_storage(drain(with_scheduled=True).job_ids)
    assert (handle.refresh().state, set(seen)) == ("failed", {f"{IBAN} is closed"})
    assert handle.job.errors[-1]["error"].endswith("failed on attempt 1 of 1: (encrypted)")


def test_erasing_a_child_job_removes_the_encrypted_error_of_its_parent():
    handle = parent.using(encrypted=True).enqueue()
    child_id = max(drain(with_scheduled=True).job_ids)
    assert "$enc" in handle.refresh().job.errors[-1]
    client.erase_payload(child_id)
    assert "$enc" not in handle.refresh().job.errors[-1]


def test_one_encrypted_member_protects_its_whole_chunk():
    chunk.enqueue(iban="none"), chunk.using(encrypted=True).enqueue(iban=IBAN)
    runner = Runner(build_services())
    members = [runner.prepare(one, claimed_at=one.started_at) for one in claim()]
    acks = runner.execute_all(ChunkRun(members))
    assert [ack.outcome.error["error"] for ack in acks] == ["(encrypted)"] * 2
    assert [list(log) for log in storage().get_logs([one.job.id for one in members])] == [["$enc"]] * 2


def test_longest_error_can_be_decrypted():
    handle = run.enqueue("frozen", "\x01é" * 9000)
    drain()
    assert "Rejected: " in command("show", handle.id)
    assert "(encrypted)" not in command("show", handle.id)


def test_worker_without_a_key_stores_why(settings):
    handle = insert.using(max_attempts=1).enqueue(IBAN)
    settings.BELAY = {**settings.BELAY, "ENCRYPTION_KEYS": []}
    drain()
    assert seen == [handle.refresh().job.errors[-1]["error"]]
    assert seen[0].startswith("ENCRYPTION_KEYS is empty.")
