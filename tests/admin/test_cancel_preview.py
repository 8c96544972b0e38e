"""The plan of a cancellation says what then happens, for generated trees of jobs."""

from __future__ import annotations

import random
from collections import Counter
from functools import partial

import pytest

from django_belay import client, conf, job, step
from django_belay._actions import Request, execute, plan
from django_belay.contract.actions import Cancel
from django_belay.contract.names import CHILDREN_SIGNAL, job_scope
from django_belay.contract.state import is_terminal
from django_belay.db import storage_for_client
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.helpers import act, page_text
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import done
from tests.integration.manual_worker import claim

clock = programs.clock

#: What to call inside a step, by the name of its job or of its charge.
during_work = {}


@step
def refund(name: str) -> None:
    done.append(name)


@step(undo=refund)
def charge(name: str) -> None:
    during_work.pop(f"charge {name}", lambda: None)()


@job(kind="preview.node", max_attempts=1)
def node(ctx, spec: dict) -> None:
    """Do what a ``build()`` describes."""
    if spec.get("continues"):
        for one in spec["spawned"]:
            ctx.spawn(one["name"], node, {"spec": one})
        ctx.continue_as_new(spec=spec | {"continues": False, "spawned": []})
    for number in range(spec["undos"]):
        charge(f"{spec['name']}:{number}")
    for one in spec["spawned"]:
        ctx.spawn(one["name"], node, {"spec": one})
    awaited = spec["awaited"]
    if awaited and spec["how"] == "call":
        ctx.call(node, awaited[0])
    elif awaited and spec["how"] == "map":
        ctx.map_children("all", node, [{"spec": one} for one in awaited])
    elif awaited:
        ctx.spawn_many("all", node, [{"spec": one} for one in awaited])
        wait = partial(ctx.wait_children, "all", return_exceptions=True)
        if spec["how"] == "race":
            ctx.first(children=wait, timer=lambda: ctx.sleep("timer", 1))
        else:
            wait()
    if spec["end"] == "work":
        ctx.step("work", during_work.pop(spec["name"]))
        if spec["has_more"]:
            ctx.step("more", lambda: None)
    elif spec["end"] == "fail":
        ctx.fail("no")
    elif spec["end"] != "return":
        ctx.wait_signal("never")


def build(name, undos=0, *, awaited=(), spawned=(), how="map", end="wait", **more):
    return {"name": name, "undos": undos, "awaited": list(awaited), "spawned": list(spawned), "how": how, "end": end, **more}  # fmt: skip


def generate(rng, size, name="n"):
    """Return a tree of ``size`` jobs. Its root stays unfinished."""
    sizes = Counter(rng.randrange(3) for _ in range(size - 1)).values()
    children = [generate(rng, one, f"{name}{index}") for index, one in enumerate(sizes)]
    rng.shuffle(children)
    spawned = rng.choice([0, 0, 1])
    return build(
        name,
        rng.choice([0, 1, 1, 2]),
        awaited=children[spawned:],
        spawned=children[:spawned],
        how=rng.choice(["call", "map", "wait", "race"] if len(name) > 1 else ["wait", "race"]),
        end=rng.choice(["wait", "wait", "wait", "freeze", "return", "fail"]) if len(name) > 1 else "wait",
        continues=rng.random() < 0.15,
    )


def list_unfinished():
    jobs = (handle.job for handle in client.list_jobs(kind="preview.node", limit=1000))
    return {one.id: one for one in jobs if not is_terminal(one.state)}


def settle():
    """Run everything, including the timers of races and the cleanup jobs that poll."""
    for _ in range(3):
        drain()
        conf.clock().advance(61)
    drain()


def start(spec):
    node.enqueue(spec)
    settle()
    for pk, one in list_unfinished().items():
        if one.input["spec"]["end"] == "freeze":
            client.freeze(pk)
    wait_for_index()
    return {one.input["spec"]["name"]: pk for pk, one in list_unfinished().items()}


def predict(ids, **options):
    items = list(plan(Request(Cancel(**options), is_group=len(ids) > 1), ids))
    return items, sum((item.effects for item in items), Counter())


def compare(ids, **options):
    """Cancel the jobs, check the result against the plan, and return the plan's effects."""
    before, (items, effects) = list_unfinished(), predict(ids, **options)
    done.clear()
    earlier = {one.id for one in client.list_jobs(kind="$cleanup:preview.node")}
    risks = [item.risk.code for item in items if item.risk]
    results = list(execute(Request(Cancel(**options), is_group=len(ids) > 1, accepted=risks), ids))
    direct = {item.job_id for item in results if item.done}
    assert direct == {item.job_id for item in items if item.done}
    settle()
    storage, after = storage_for_client().storage, list_unfinished()

    def is_below(pk):
        parent_id = storage.get_job(pk).parent_id
        return parent_id is not None and (client.get(parent_id).job.id in direct or is_below(parent_id))

    below = set(filter(is_below, before.keys() - direct))
    assert {storage.get_job(pk).state for pk in below - after.keys()} <= {"cancelled"}
    assert len(below - after.keys()) == effects["stopped"]
    assert len(below & after.keys()) == effects["children"] + effects["frozen"]
    waiting = {
        one.id for one in client.list_jobs(kind="$cleanup:preview.node", states=["awaiting"])
    } - earlier
    assert bool(waiting) == bool(effects["frozen"])
    assert len(done) < effects["undos"] if waiting else len(done) == effects["undos"]
    return dict(effects)


ORDERS = [build(name, 1) for name in "abc"]
#: Each tree, the jobs to cancel, and the effects.
SHAPES = {
    "no undo": (build("top", awaited=ORDERS), "top", {"children": 3}),
    "awaited": (build("top", 1, awaited=ORDERS), "top", {"stopped": 3, "undos": 4}),
    "spawned": (build("top", 1, spawned=ORDERS), "top", {"children": 3, "undos": 1}),
    "finished": (
        build("top", 1, awaited=[build("mid", 1, spawned=ORDERS, end="return")]),
        "top",
        {"children": 3, "undos": 1},
    ),
    "grandchildren": (
        build("top", 1, awaited=[build("mid", spawned=ORDERS)]),
        "top",
        {"stopped": 4, "undos": 4},
    ),
    "lost race": (build("top", 1, awaited=ORDERS, how="race"), "top", {"stopped": 3, "undos": 4}),
    "frozen": (
        build("top", 1, awaited=[build("mid", 1, spawned=ORDERS, end="freeze")]),
        "top",
        {"frozen": 1, "children": 3, "undos": 1},
    ),
    "selected child": (
        build("top", 1, awaited=[build("mid", awaited=ORDERS[:1], spawned=ORDERS[1:])]),
        "top mid",
        {"stopped": 1, "children": 2, "undos": 2},
    ),
    "selected frozen grandchild": (
        build("top", 1, awaited=[build("mid", spawned=[build("low", spawned=ORDERS, end="freeze")])]),
        "top low",
        {"stopped": 4, "undos": 4},
    ),
    "continued": (
        build("top", 1, awaited=[build("mid", 1, spawned=ORDERS, continues=True)]),
        "top",
        {"stopped": 4, "undos": 5},
    ),
}


@pytest.mark.release
@pytest.mark.parametrize(
    "shape", [name if name == "awaited" else pytest.param(name, marks=pytest.mark.release) for name in SHAPES]
)
def test_plan_is_the_result(clock, shape):
    spec, selected, effects = SHAPES[shape]
    ids = start(spec)
    assert compare([ids[name] for name in selected.split()]) == effects


@pytest.mark.release
@pytest.mark.parametrize("seed", range(16))
def test_plan_is_the_result_for_a_generated_tree(clock, seed):
    rng = random.Random(seed)
    ids = start(generate(rng, 9))
    top = ids.pop("n")
    others = rng.sample(sorted(ids.values()), min(len(ids), rng.choice([0, 0, 2])))
    compare([top, *others], tree=rng.random() < 0.2)


@pytest.mark.release
@pytest.mark.parametrize(("selected", "undos"), [(slice(1), 1), (slice(1, 2), 1), (slice(2), 3)])
def test_undo_that_a_fork_shares_counts_once_both_are_cancelled(clock, selected, undos):
    original = start(build("top", 2))["top"]
    second = [one.name for one in client.get_steps(original) if one.name.startswith("charge")][1]
    ids = [original, client.fork(original, from_step=second).id]
    settle()
    assert compare(ids[selected]) == {"undos": undos}


@pytest.mark.release
@pytest.mark.parametrize("has_more", [False, True])
@pytest.mark.parametrize("moment", ["top", "charge top:1"])
def test_undos_of_a_running_job_are_only_possible(clock, has_more, moment):
    plans = []

    def cancel():
        plans.append(predict([handle.id])[1])
        handle.cancel()

    during_work.update({"top": lambda: None, moment: cancel})
    handle = node.enqueue(build("top", 2, end="work", has_more=has_more))
    settle()
    assert plans == [{"possible_undos": 2}]
    is_last = moment == "top" and not has_more
    assert (handle.refresh().state, len(done)) == (("succeeded", 0) if is_last else ("cancelled", 2))


@pytest.mark.release
def test_running_child_and_running_parent_are_described_as_uncertain(clock):
    ids = start(build("top", 1, awaited=[build("mid", 1, awaited=ORDERS)]))
    storage_for_client().storage.put_signal(
        job_scope(ids["mid"]), CHILDREN_SIGNAL, None, now=conf.clock().now()
    )
    [running] = claim(now=conf.clock().now())
    assert running.id == ids["mid"]
    assert predict([ids["top"]])[1] == {"stopped": 4, "undos": 4, "possible_undos": 1}
    assert predict([ids["mid"]])[1] == {"possibly_stopped": 3, "possible_undos": 4}


@pytest.mark.release
def test_page_and_command_state_the_effects(clock, admin_client):
    spec = build("top", 1, awaited=[*ORDERS, build("stuck", end="freeze")], spawned=[build("mail")])
    top = start(spec)["top"]
    assert (
        "3 unfinished child jobs will be cancelled too, before their parent’s work is undone. "
        "4 compensations will run, to undo completed work. "
        "1 child job is frozen. Its parent’s compensations wait until you cancel or unfreeze it. "
        "1 unfinished child job will continue."
    ) in page_text(act(admin_client, "cancel", ids=top))
    assert (
        "cancels 3 child jobs and waits for 1 frozen child job and runs 4 undos and leaves 1 child job unfinished"
    ) in belay_jobs("cancel", top, "--dry-run")
