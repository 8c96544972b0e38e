"""The soak test's load options."""

from dataclasses import replace

import pytest

from soak.__main__ import main
from soak.plan import Plan

pytestmark = pytest.mark.merge


def test_each_load_changes_only_the_rate_of_its_own_workload():
    default = Plan.for_duration(60, 3, load=1)
    assert Plan.for_duration(60, 3, load=2) == replace(default, wave_s=1)
    assert Plan.for_duration(60, 3, load=1, feature_load=0.5) == replace(default, feature_wave_s=8)


@pytest.mark.parametrize("option", ["--load", "--feature-load"])
def test_a_load_of_zero_is_rejected(option, capsys):
    with pytest.raises(SystemExit):
        main([option, "0"])
    assert "--load and --feature-load must be greater than 0." in capsys.readouterr().err
