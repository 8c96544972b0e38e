"""``TAGS``: which jobs get a tag, and how it finds them."""

import json
from contextvars import ContextVar
from io import StringIO
from uuid import UUID

import pytest
from django.core.management import CommandError, call_command

from django_belay import Debounce, Workflow, bulk, client, conf, job, schedules, step
from django_belay.db import storage_for_client
from django_belay.exceptions import Cancel, ConfigurationError, InvalidInput
from django_belay.records.tags import merge_tags
from django_belay.storage.base import JobFilter
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.entry_points.cell import Cell
from tests.integration.api.entry_points.ways import WAYS
from tests.integration.manual_worker import claim

clock = programs.clock
META = ContextVar("meta")
KEY, OTHER_KEY = b"k" * 32, b"o" * 32
TENANTS = {"META": [f"{__name__}.capture"], "IDENTITY_META": ["tenant"]}


def capture():
    return META.get({})


def capture_seven():
    return {"tenant": 7}


@pytest.fixture(autouse=True)
def tags(clock):
    token = META.set({})
    with override_belay(TAGS=["document_id", "tenant"]):
        yield
    META.reset(token)


@step
def release(): ...


@step(undo=release)
def reserve(): ...


@job(kind="tags.page")
def page(number: int = 1, document_id: int | None = None): ...


@job(kind="tags.notify")
def notify(error: str): ...


@job(kind="tags.convert", max_attempts=1, on_failure=notify)
def convert(ctx, document_id: int | str | UUID | None = None, then: str = ""):
    ctx.call(page, 1)
    if then == "continue":
        ctx.continue_as_new()
    if then == "next":
        ctx.continue_as_new(document_id=document_id + 1)
    if then == "other":
        ctx.call(page, 2, document_id + 1)
    if then == "fail":
        reserve()
        ctx.fail("No.")
    if then == "wait":
        try:
            ctx.wait_signal("go")
        except Cancel:
            release()
            raise


def found(**tags):
    return [handle.job.kind.replace("tags.", "") for handle in reversed(client.list_jobs(tags=tags))]


def command(*arguments):
    out, err = StringIO(), StringIO()
    call_command("belay_jobs", *arguments, stdout=out, stderr=err)
    return out.getvalue() + err.getvalue()


def listed(*arguments):
    return [json.loads(line)["id"] for line in command("list", "--format=jsonl", *arguments).splitlines()]


def start_family():
    failed = convert.enqueue(1, "fail")
    convert.enqueue(2, "continue")
    convert.enqueue(3, "next")
    convert.enqueue(5, "other")
    waiting = convert.enqueue(7, "wait")
    drain(with_scheduled=True)
    waiting.cancel()
    client.fork(failed.id, "reserve")
    drain(with_scheduled=True)


def check_family():
    assert sorted(found(document_id=1)) == [
        *["$cleanup:convert"] * 2,
        *["convert"] * 2,
        *["notify"] * 2,
        "page",
    ]
    assert found(document_id=2) == ["convert", "page"] * 2
    assert found(document_id=3) == found(document_id=4) == found(document_id=5) == ["convert", "page"]
    assert found(document_id=6) == ["page"]
    assert found(document_id=7) == ["convert", "page", "$cleanup:convert"]


@pytest.mark.release
def test_related_jobs_inherit_a_tag_and_their_own_value_wins():
    start_family()
    check_family()
    assert command("tag", "--dry-run") == "Would tag 0 jobs.\n"


@pytest.mark.release
def test_one_command_gives_stored_jobs_the_tags_that_they_would_have_had():
    with override_belay(TAGS=[]):
        start_family()
        assert not any("$tags" in handle.job.meta for handle in client.list_jobs())
    total = len(client.list_jobs())
    assert command("tag", "--dry-run") == f"Would tag {total} jobs.\n"
    assert found(document_id=1) == []

    assert command("tag").startswith(f"Tagged {total} jobs.\n")
    check_family()
    assert command("tag").startswith("Tagged 0 jobs.\n")


def test_the_child_of_an_untagged_job_is_untagged():
    with override_belay(TAGS=["tenant"]):
        convert.enqueue(1)
    drain()
    assert found(document_id=1) == []
    assert command("tag", "--dry-run") == "Would tag 2 jobs.\n"


@pytest.mark.release
def test_the_handler_of_an_expired_lease_inherits_the_tags():
    convert.enqueue(1)
    claim(now=conf.clock().now())
    programs.expire_leases()
    assert found(document_id=1) == ["convert", "notify"]


def test_values_compare_as_text_and_are_stored_as_digests():
    uuid = UUID(int=5)
    number, text, other = (convert.enqueue(value) for value in (123456789, "123456789", uuid))
    for value in (123456789, "123456789"):
        assert [one.id for one in client.list_jobs(tags={"document_id": value})] == [text.id, number.id]
    assert [one.id for one in client.list_jobs(tags={"document_id": uuid})] == [other.id]
    assert "123456789" not in json.dumps(number.refresh().job.meta)


def test_an_argument_overrides_meta_also_in_the_jobs_that_copy_meta():
    convert.using(meta={"document_id": 8, "tenant": "a"}).enqueue(1, "fail")
    drain(with_scheduled=True)
    assert found(document_id=8) == []
    assert len(found(document_id=1)) == len(found(document_id=1, tenant="a")) == 4
    assert found(document_id=1, tenant="b") == []


def test_the_ways_to_create_a_job_tag_it():
    page.enqueue_many([{"document_id": 1}, {"document_id": 2}])
    client.enqueue_job("tags.foreign", {"document_id": 1})
    workflow = Workflow()
    workflow.add("member", page, document_id=1)
    workflow.enqueue()
    schedules.put("hourly", "@hourly", page, input={"document_id": 1})
    schedules.put("other", "@hourly", page, meta={"document_id": 1})
    schedules.run_now("hourly")
    schedules.run_now("other")
    assert found(document_id=1) == ["page", "foreign", "page", "page", "page"]


@pytest.mark.release
@pytest.mark.parametrize("way", [name for name, way in WAYS.items() if "meta" not in way.without])
def test_every_way_to_create_a_job_tags_it(way, clock):
    cell = Cell(clock, "none")
    with override_belay(META=[f"{__name__}.capture_seven"], IDENTITY_META=[]):
        WAYS[way].create(cell)
    assert cell.row.id in [handle.job.id for handle in client.list_jobs(tags={"tenant": 7})]


def test_a_debounced_job_has_the_tags_of_its_last_call():
    for value in (1, 2):
        page.using(debounce=Debounce(60, key="key")).enqueue(document_id=value)
    drain(with_scheduled=True)
    assert (found(document_id=1), found(document_id=2)) == ([], ["page"])


def test_filters_and_pages_combine_with_tags():
    ids = [page.enqueue(document_id=number % 2).id for number in range(6)][::2]
    client.cancel(ids[0])
    tags = {"document_id": 0}
    assert [one.id for one in client.list_jobs(tags=tags, limit=1, before_id=ids[2])] == [ids[1]]
    assert listed("--tag=document_id=0", "--state=cancelled") == [ids[0]]
    assert [result.job_id for result in bulk.cancel(bulk.where(tags=tags))] == [ids[2], ids[1]]
    assert bulk.count(bulk.where(states=["ready"])) == 3


def test_a_tag_is_scoped_by_tenant():
    ids = {}
    with override_belay(**TENANTS):
        for tenant in (7, 8, None):
            META.set({"tenant": tenant})
            ids[tenant] = page.enqueue(document_id=1).id
        for tenant, job_id in ids.items():
            META.set({"tenant": tenant})
            assert [one.id for one in client.list_jobs(tags={"document_id": 1})] == [job_id]
        assert listed("--tag=tenant=8") == listed("--tag=tenant=8", "--tag=document_id=1") == [ids[8]]
        assert "only the jobs that belong to no tenant" in command("list", "--tag=document_id=1")


@pytest.mark.release
def test_jobs_are_tagged_again_once_their_tenant_counts():
    with override_belay(META=TENANTS["META"], IDENTITY_META=[]):
        META.set({"tenant": 7})
        convert.enqueue(1)
        drain()
    with override_belay(**TENANTS):
        assert found(document_id=1) == []
        assert command("tag").startswith("Tagged 2 jobs.")
        assert found(document_id=1) == ["convert", "page"]


def test_the_digest_of_an_encrypted_argument_needs_the_key():
    with override_belay(ENCRYPTION_KEYS=[KEY]):
        plain, secret = page.enqueue(document_id=1), page.using(encrypted=True).enqueue(document_id=1)
    assert plain.refresh().job.meta["$tags"] != secret.refresh().job.meta["$tags"]
    with override_belay(ENCRYPTION_KEYS=[OTHER_KEY, KEY]):
        assert found(document_id=1) == ["page", "page"]
    assert found(document_id=1) == ["page"]


@pytest.mark.release
def test_a_job_that_cannot_be_decrypted_stays_untagged():
    with override_belay(ENCRYPTION_KEYS=[KEY], TAGS=[]):
        page.using(encrypted=True).enqueue(document_id=1)
    with pytest.raises(CommandError, match="1 job could not be tagged"):
        command("tag")
    with override_belay(ENCRYPTION_KEYS=[KEY]):
        command("tag")
        assert found(document_id=1) == ["page"]


@pytest.mark.release
def test_a_child_stays_untagged_while_its_parent_cannot_be_decrypted():
    with override_belay(ENCRYPTION_KEYS=[KEY], TAGS=[]):
        convert.using(encrypted=True).enqueue(1)
        drain()
    with pytest.raises(CommandError, match="could not be tagged"):
        command("tag")
    with override_belay(ENCRYPTION_KEYS=[KEY]):
        command("tag")
        assert found(document_id=1) == ["convert", "page"]


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_an_erasure_is_incomplete_while_a_digest_has_a_retired_key():
    with override_belay(ENCRYPTION_KEYS=[KEY]):
        parent = convert.using(encrypted=True).enqueue(1)
        drain()
    with override_belay(ENCRYPTION_KEYS=[OTHER_KEY]):
        with pytest.raises(CommandError, match="2 stored jobs are untagged"):
            command("erase", "--tag=document_id=1")
        with pytest.raises(
            CommandError, match=rf"2 jobs could not be tagged: {parent.id}, {parent.id + 1}\."
        ):
            command("tag")
    with override_belay(ENCRYPTION_KEYS=[OTHER_KEY, KEY]):
        assert command("erase", "--tag=document_id=1").endswith("2 done, 0 remaining\n")
    assert command("erase", "--tag=document_id=1").startswith("0 done, 0 remaining\n")


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_an_erasure_must_say_whose_jobs_it_is_about():
    def erase(*pairs):
        lines = command("erase", "--format=jsonl", *(f"--tag={pair}" for pair in pairs)).splitlines()
        return [line["id"] for line in map(json.loads, lines) if line["part"] == "jobs"]

    with override_belay(META=TENANTS["META"], IDENTITY_META=["tenant", "region"]):
        metas = [{"tenant": 7, "region": "eu"}, {"tenant": 7}, {}]
        ids = [page.using(meta=meta).enqueue(document_id=1).id for meta in metas]
        with pytest.raises(CommandError, match="Add --tag 'region=VALUE'\\."):
            erase("tenant=7")
        with pytest.raises(CommandError, match="Add --tag 'tenant=VALUE' and --tag 'region=VALUE'"):
            erase("document_id=1")
        with pytest.raises(CommandError, match="must have one of the names"):
            erase("tenant=null", "region=null")

        assert erase("document_id=1", "tenant=null", "region=null") == [ids[2]]
        assert erase("tenant=7", "region=null") == [ids[1]]
        META.set({"region": "eu"})
        assert erase("tenant=7") == [ids[0]]


@pytest.mark.parametrize(
    "tags", [{}, {"documentid": 1}, {"document_id": None}, {"document_id": object()}, "a"]
)
def test_a_search_that_could_match_the_wrong_jobs_is_refused(tags):
    with pytest.raises(InvalidInput, match="tags"):
        bulk.where(tags=tags, states=["ready"])


@pytest.mark.parametrize(
    "pairs", [["document_id"], ["document_id="], ["document_id=1", "document_id=2"], ["a=1"]]
)
def test_the_command_refuses_such_a_search(pairs):
    with pytest.raises(CommandError, match="tag"):
        command("cancel", *(f"--tag={pair}" for pair in pairs))


def test_a_reserved_name_is_no_tag():
    with pytest.raises(ConfigurationError, match="TAGS"), override_belay(TAGS=["$schema"]):
        conf.get()


def test_turning_tags_on_does_not_repeat_the_enqueues_of_a_waiting_job():
    def main(ctx):
        page.enqueue(document_id=1)
        ctx.wait_signal("go")

    with override_belay(TAGS=[]):
        handle = programs.start(main)
    assert programs.finish(handle) == "succeeded"
    assert len(storage_for_client().storage.list_jobs(JobFilter(kind="tags.page"), limit=5)) == 1


def test_a_copied_meta_keeps_several_values_unless_the_job_has_its_own():
    origins = [page.enqueue(document_id=pk).job.meta["$tags"] for pk in (1, 2)]
    meta = {"$tags": merge_tags(origins)}
    assert page.using(meta=meta).enqueue().job.meta["$tags"] == meta["$tags"]
    assert page.using(meta=meta).enqueue(document_id=1).job.meta["$tags"] == origins[0]
