"""``belay_rate lift`` names the jobs that still wait out the delay of their own ``RetryAfter``."""

import json
from io import StringIO

import pytest
from django.core.management import call_command

from django_belay import get_job, step
from django_belay.exceptions import RetryAfter
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import deploy

clock = programs.clock


class Busy(RetryAfter):
    pass


def run(*arguments):
    call_command(*arguments, stdout=(output := StringIO()))
    return output.getvalue().strip()


@pytest.mark.first_case
@pytest.mark.parametrize("retrier", ["job", "step", "job that has advanced"])
def test_lift_counts_the_delayed_jobs_and_its_command_runs_them(clock, retrier):
    refused = set()

    def request(shop):
        if shop not in refused:
            refused.add(shop)
            raise Busy(7200)

    options = {"rate_key": "shop", "max_attempts": 2 if retrier == "step" else 1}
    calls = {rate: step(name=rate, rate=rate, **options)(request) for rate in ("crm", "mail")}

    def sync(rate, shop):
        if retrier == "job that has advanced":
            step(name="prepare")(lambda: None)()
        calls[rate](shop)

    with override_belay(RATES={rate: {"allowed": 9, "period": 60, "per_key": True} for rate in calls}):
        main = deploy(sync)
        north, south, mail = (main.enqueue(*one) for one in [("crm", "n"), ("crm", "s"), ("mail", "m")])
        drain()
        assert "1 job that raised RetryAfter still waits" in run("belay_rate", "lift", "mail", "--dry-run")
        report = json.loads(run("belay_rate", "lift", "crm", "--dry-run", "--format=json"))
        assert report["delayed_jobs"] == [north.id, south.id]

        text, command = run("belay_rate", "lift", "crm").rsplit(": ", 1)
        assert "lifted.\n2 jobs that raised RetryAfter still wait out their own delays" in text
        run(*command.split())
        assert run("belay_rate", "lift", "crm") == "Rate limit 'crm' is not paused."
        drain()
    assert [get_job(one.id).state for one in (north, south, mail)] == ["succeeded", "succeeded", "ready"]
