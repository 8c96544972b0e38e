"""Correct everyday jobs finish without a report, whichever of their requests fails and wherever they resume.

If a new check fails one of these programs, change the check. Add a program to ``everyday_programs.py`` for each
false alarm that is found.
"""

import pytest
from django.contrib.auth.models import Group

from django_belay.exceptions import LeaseLost
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.everyday_programs import PROGRAMS, http_error, service
from tests.integration.api.programs import deploy
from tests.project_kind import User

clock = programs.clock


def check(name, clock, **options):
    function, expected = PROGRAMS[name]
    Group.objects.all().delete()
    User.objects.update(last_name="")
    handle = deploy(function).enqueue()
    if drain(with_scheduled=True, raise_failures=True, **options).counts["lost"]:
        clock.advance(3600)
        drain(with_scheduled=True, raise_failures=True)
    assert (handle.refresh().state, sorted(service.accepted)) == ("succeeded", expected)


@pytest.mark.first_case
@pytest.mark.parametrize("name", PROGRAMS)
def test_program_survives_an_error_at_each_request(name, clock):
    for number, _ in enumerate(PROGRAMS[name][1], 1):
        service.reset(http_error, number)
        check(name, clock)


@pytest.mark.first_case
@pytest.mark.parametrize("name", PROGRAMS)
def test_program_survives_a_crash_at_its_last_request(name, clock):
    service.reset(LeaseLost, len(PROGRAMS[name][1]))  # The attempt ends without an ack.
    check(name, clock)


@pytest.mark.first_case
@pytest.mark.parametrize("name", PROGRAMS)
def test_program_survives_interruptions(name, clock):
    service.reset()
    check(name, clock, interrupt=True)
