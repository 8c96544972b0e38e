"""The choice of a core for ``--cpu-affinity``, and the binding of waiting threads to it."""

import os
from unittest import mock

import pytest

from django_belay.engine.worker import core_choice
from django_belay.engine.worker.core_choice import CoreChoice, Load
from django_belay.utils import cores

pytestmark = pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="Needs Linux.")


@pytest.fixture(autouse=True)
def unbind(monkeypatch):
    monkeypatch.setattr(core_choice, "CONFIRM_S", 0)
    yield
    cores.unbind()


def test_thread_is_bound_only_while_it_waits():
    allowed = os.sched_getaffinity(0)
    assert cores.wait(os.sched_getaffinity, 0) == allowed
    CoreChoice()
    [core] = cores.wait(os.sched_getaffinity, 0)
    assert core in allowed
    with pytest.raises(ZeroDivisionError):
        cores.wait(divmod, 1, 0)
    assert os.sched_getaffinity(0) == allowed


def test_wait_works_on_cores_that_were_removed():
    cores.bind({9999}, {9999})
    assert cores.wait(os.sched_getaffinity, 0) == os.sched_getaffinity(0)


def test_choice_follows_the_allowed_cores():
    allowed, choice = os.sched_getaffinity(0), CoreChoice()
    try:
        for core in allowed:
            os.sched_setaffinity(0, {core})
            choice.check()
            assert cores.wait(os.sched_getaffinity, 0) == os.sched_getaffinity(0) == {core}
    finally:
        os.sched_setaffinity(0, allowed)


@pytest.mark.parametrize(
    ("idle", "own", "better", "is_saturated"),
    [
        pytest.param([0.05, 0.9], 0.9, [], True, id="alone"),
        pytest.param([0.0, 0.05, 0.5], 0.5, [2], True, id="crowded"),
        pytest.param([0.0, 0.1], 0.1, [], False, id="busy host"),
        pytest.param([0.5, 1.0], 0.5, [], False, id="waiting jobs"),
    ],
)
def test_load(idle, own, better, is_saturated):
    load = Load(dict(enumerate(idle)), own)
    assert (load.list_better_cores(0), load.saturates(0)) == (better, is_saturated)


@pytest.mark.parametrize(("other_has_moved", "core"), [(False, 1), (True, 0)])
def test_process_does_not_follow_another_to_its_new_core(other_has_moved, core):
    crowded, balanced = Load({0: 0.0, 1: 0.5}, 0.5), Load({0: 0.0, 1: 0.0}, 0.6)
    choice = CoreChoice()
    choice._core = 0
    with mock.patch.object(
        choice, "_measure", side_effect=[crowded, balanced if other_has_moved else crowded]
    ):
        choice.check()
    assert choice._core == core


def test_process_that_uses_several_cores_is_not_bound():
    allowed, choice = os.sched_getaffinity(0), CoreChoice()
    for own, expected in (1.5, (len(allowed), False)), (0.9, (1, True)):
        with mock.patch.object(choice, "_measure", return_value=Load(dict.fromkeys(allowed, 0.0), own)):
            choice.check()
        assert (len(cores.wait(os.sched_getaffinity, 0)), cores.is_saturated()) == expected


def test_other_platforms_get_a_warning(monkeypatch, caplog):
    monkeypatch.delattr(os, "sched_setaffinity")
    core_choice.start()
    assert caplog.messages == ["Ignoring --cpu-affinity: It needs Linux."]
    assert cores.wait(int) == 0


def test_sandbox_that_hides_the_load_gets_a_warning(monkeypatch, tmp_path, caplog):
    monkeypatch.setattr(core_choice, "STAT", tmp_path / "stat")
    core_choice.STAT.write_text("".join(f"cpu{n} 0 0 0 0 0\n" for n in ["", *os.sched_getaffinity(0)]))
    core_choice.start()
    assert "does not show the load" in caplog.text
    assert cores.wait(os.sched_getaffinity, 0) == os.sched_getaffinity(0)
