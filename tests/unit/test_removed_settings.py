"""A removed setting is ignored with a warning if it asks for today's behavior, and is an error otherwise."""

import pytest
from django.core.checks import run_checks
from django.test import override_settings

from django_belay import conf
from django_belay.conf.removed import REMOVED
from django_belay.exceptions import ConfigurationError
from tests.prerequisites import ROOT

#: The values that ask for today's behavior, and some that don't.
VALUES = {
    "DEFAULTS": (["1.5", 1.5, "1.5.0", " 1.5\n"], ["1.4", 1.4, "2.0", None, "", True, {}]),
    "STRICT_REPLAY": (["freeze", " Freeze "], [False, True, "no", None, "frozen"]),
    "STRICT_UNDO": ([True, "yes", 1], [False, "0", None]),
    "STRICT_STEPS": ([False, "no", 0], [True, "true", "never mind"]),
    "FREEZE_ON_ERROR": ([True, "on"], [False, "false", []]),
    "WAIT_IN_PLACE": ([0, 0.0, "0s"], [5, "1m", -1, "soon"]),
}


def check():
    return [message for message in run_checks(tags=["belay"]) if message.id.endswith(("052", "E002", "E003"))]


@pytest.mark.parametrize(("key", "value"), [(key, one) for key in REMOVED for one in VALUES[key][0]])
def test_value_that_asks_for_todays_behavior_is_ignored_with_a_warning(key, value):
    with override_settings(BELAY={key: value}):
        assert conf.get() == conf.read({})[0]
        [message] = check()
    assert (message.id, message.is_serious()) == ("belay.W052", False)
    assert f'BELAY["{key}"]' in message.msg
    assert message.hint == "Remove the setting, and read the upgrade guide."


@pytest.mark.parametrize(("key", "value"), [(key, one) for key in REMOVED for one in VALUES[key][1]])
def test_any_other_value_is_an_error_that_names_the_upgrade_step(key, value):
    with override_settings(BELAY={key: value}):
        with pytest.raises(ConfigurationError, match=REMOVED[key].step):
            conf.get()
        [message] = check()
    assert (message.id, message.is_serious()) == ("belay.E052", True)
    assert f'BELAY["{key}"]' in message.msg
    assert REMOVED[key].step in message.hint


def test_each_step_is_a_section_of_the_upgrade_guide():
    guide = (ROOT / "docs/how-to/upgrading-older.md").read_text(encoding="utf-8").replace("`", "")
    assert [key for key, removed in REMOVED.items() if f"# {removed.step}\n" not in guide] == []


def test_misspelled_key_is_not_corrected_to_a_removed_one():
    [problem] = conf.read({"STRICT_REPLAYS": True})[1]
    assert problem.code == "E002"
    assert "STRICT_REPLAY" not in problem.hint
