"""A project with ``META`` must choose ``IDENTITY_META``, and the jobs that it stored before keep their keys."""

from contextvars import ContextVar

import pytest

from django_belay import Debounce, Unique, client, job, schedules, workflows
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, NoRecipient
from django_belay.storage.base import JobFilter
from django_belay.testing import drain, override_belay

pytestmark = pytest.mark.django_db

META = ContextVar("meta")
KEYS = {
    "unique": {"unique": "key"},
    "derived": {"unique": True},
    "window": {"unique": Unique("key", within="3650d")},
    "always": {"unique": Unique("key", scope="always")},
    "debounce": {"debounce": Debounce(60, key="key")},
    "serial": {"serial": "key"},
}
every_key = pytest.mark.parametrize("options", KEYS.values(), ids=KEYS)


def capture():
    return META.get({})


def with_meta(**settings):
    return override_belay(META=[f"{__name__}.capture"], **settings)


def call(meta, function, *args):
    token = META.set(meta)
    try:
        return function(*args)
    finally:
        META.reset(token)


def define(**options):
    return job(kind="identity.export", **options)(lambda: None)


def get_key(meta, function):
    """Enqueue a job, and return the key that it has got."""
    row = client.get_row(call(meta, function.enqueue).id)
    return row.meta.get("$serial") or row.unique_key.replace("$debounce-next:", "$debounce:")


def list_rows():
    return storage_for_client().storage.list_jobs(JobFilter(), limit=100)


def in_workflow(function):
    workflow = workflows.Workflow()
    workflow.add("only", function)
    workflow.enqueue()


NORTH, SOUTH = {"tenant": "north"}, {"tenant": "south"}
WAYS = {
    "enqueue": lambda function: function.enqueue(),
    "many": lambda function: function.enqueue_many([{}]),
    "on commit": lambda function: function.enqueue_on_commit(),
    "kind": lambda function: client.enqueue_job(function.kind, {}),
    "schedule": lambda function: schedules.put("export", "@hourly", function),
}


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("way", "options"),
    [
        *((way, options) for way in WAYS.values() for options in KEYS.values()),
        (lambda function: function.send("hello"), KEYS["unique"]),
        (in_workflow, KEYS["unique"]),
    ],
)
def test_key_is_refused_until_the_project_chooses(way, options):
    function = define(**options)
    with with_meta(), pytest.raises(ConfigurationError, match="IDENTITY_META"):
        way(function)
    assert (list_rows(), schedules.list()) == ([], ())
    with with_meta(IDENTITY_META=[]):
        way(function)


@pytest.mark.parametrize(
    "start", [lambda ctx, one: one.enqueue(), lambda ctx, one: ctx.spawn("child", one, {})]
)
def test_job_is_refused_a_key_but_not_the_ones_that_it_gets_by_default(start):
    function = define()

    @job(kind="identity.parent", max_attempts=1)
    def parent(ctx, has_key: bool):
        start(ctx, function.using(serial="key") if has_key else function)

    with with_meta():
        handles = [parent.enqueue(False), parent.enqueue(True)]
        drain()
    assert [handle.refresh().state for handle in handles] == ["succeeded", "failed"]
    assert len(list_rows()) == 3


@pytest.mark.first_case
@every_key
@pytest.mark.parametrize(("stored", "held_for"), [(NORTH, [True, False]), ({"tenant": None}, [False, False])])
def test_earlier_key_holds_only_for_the_tenant_in_its_meta(options, stored, held_for):
    function = define(**options)
    with with_meta(IDENTITY_META=[]):
        earlier = get_key(stored, function)
    with with_meta(IDENTITY_META=["tenant"]):
        assert [get_key(meta, function) == earlier for meta in (NORTH, SOUTH)] == held_for


@every_key
@pytest.mark.parametrize("before", [[], ["tenant"]])
def test_job_without_a_tenant_does_not_hold_a_tenants_key(options, before):
    """With before=[], the row matches one that 1.5 stored for a job without a tenant."""
    function = define(**options)
    with with_meta(IDENTITY_META=before):
        earlier = get_key({}, function)
    with with_meta(IDENTITY_META=["tenant"]):
        assert get_key(NORTH, function) != earlier


def test_job_without_a_tenant_is_not_a_tenants_address():
    with with_meta(IDENTITY_META=[]):
        handle = define(unique="key").enqueue()
    with with_meta(IDENTITY_META=["tenant"]):
        assert (client.find("key").id, call(NORTH, client.find, "key")) == (handle.id, None)
        with pytest.raises(NoRecipient):
            call(NORTH, client.send, "key", "north")


@pytest.mark.first_case
@every_key
@pytest.mark.parametrize(("stored", "is_held"), [(NORTH, False), ({"tenant": None}, True), ({}, True)])
def test_tenants_earlier_job_does_not_hold_the_key_of_a_call_without_one(options, stored, is_held):
    function = define(**options)
    with with_meta(IDENTITY_META=[]):
        earlier = get_key(stored, function)
    with with_meta(IDENTITY_META=["tenant"]):
        key = get_key({"tenant": None}, function)
        assert (key == earlier, get_key({}, function)) == (is_held, key)


def test_call_without_a_tenant_keeps_its_own_job_when_the_tenants_ends():
    function = define(unique="key")
    with with_meta(IDENTITY_META=[]):
        earlier = call(NORTH, function.enqueue)
    with with_meta(IDENTITY_META=["tenant"]):
        assert client.find("key") is None
        own = function.enqueue()
        assert client.find("key").id == own.id != earlier.id
        earlier.cancel()
        assert function.enqueue().id == own.id


def test_tenant_waits_in_the_earlier_line_behind_any_of_its_jobs():
    function = define(serial="key")
    with with_meta(IDENTITY_META=[]):
        earlier, _ = get_key(NORTH, function), get_key(SOUTH, function)
    with with_meta(IDENTITY_META=["tenant"]):
        assert get_key(SOUTH, function) == earlier


def test_call_is_not_merged_into_the_next_job_of_another_tenant():
    @job(kind="identity.reindex", debounce=Debounce(0.001, key="key"))
    def reindex(ctx):
        ctx.wait_signal("go", scope="all")

    with with_meta(IDENTITY_META=[]):
        call(NORTH, reindex.enqueue).reschedule(0)
        drain()
        call(SOUTH, reindex.enqueue)
    with with_meta(IDENTITY_META=["tenant"]):
        call(NORTH, reindex.enqueue)
    assert sorted(row.meta["tenant"] for row in list_rows()) == ["north", "north", "south"]


def test_earlier_key_is_an_address_for_its_own_tenant():
    chat = job(kind="identity.chat", unique="chat")(lambda ctx: ctx.receive().payload)
    with with_meta(IDENTITY_META=[]):
        handle = call(NORTH, chat.enqueue)
    with with_meta(IDENTITY_META=["tenant"]):
        with pytest.raises(NoRecipient):
            call(SOUTH, client.send, "chat", "south")
        call(NORTH, client.send, "chat", "north")
        drain()
        assert call(NORTH, client.find, "chat").result() == handle.result() == "north"
        assert call(SOUTH, client.find, "chat") is None
