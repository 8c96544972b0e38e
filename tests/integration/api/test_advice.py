"""After an outage has stopped an everyday program, following the first advice finishes it, or says what repeats.

``tests/projects/test_advice_on_samples.py`` does the same with real workers, for programs outside the repository.
"""

import re
from collections import Counter

import pytest

from django_belay import current_step, get_job
from django_belay.testing import drain
from tests.advice import manage, read_advice
from tests.integration.api import programs
from tests.integration.api.everyday_programs import PROGRAMS, http_error, service

clock = programs.clock
#: The requests that undo others.
UNDOES = {"unlock": "lock", "undo book room": "book room", "undo book car": "book car"}


class Outage:
    """A service that goes down after accepting some requests. A partial outage affects only the next request."""

    def __init__(self, after, is_partial):
        self.after, self.is_partial = after, is_partial
        self.refused, self.accepted, self.steps = None, [], {}
        self.is_over = False

    def request(self, text):
        if self.refused is None and len(self.accepted) == self.after:
            self.refused = text
        if not self.is_over and self.refused is not None and (text == self.refused or not self.is_partial):
            raise http_error()
        self.accepted.append(text)
        self.steps[text] = current_step().name.partition("/")[0]
        return text

    @property
    def undoing_steps(self):
        return {self.steps[text].partition("#")[0] for text in self.accepted if text in UNDOES}

    def count_effects(self):
        """Count the accepted requests, except reports of a failure, and work that was undone before the end."""
        effects = Counter(self.accepted)
        for text in self.accepted[:-1]:
            if text in UNDOES:
                effects.subtract([text, UNDOES[text]])
        del effects["failed"]
        return +effects


def follow_advice(job_id, outage):
    """Run the first command and its jobs. Return the job that continues the work, and the command's comments."""
    told, command = read_advice(job_id, outage.undoing_steps)
    if command[:2] == ["belay_jobs", "show"]:  # Another job must finish first.
        follow_advice(int(command[2]), outage)
        told, command = read_advice(job_id, outage.undoing_steps)
    assert command, told
    forked = re.search(r"as job (\d+)", manage(*command))
    drain(with_scheduled=True)
    return get_job(int(forked[1]) if forked else job_id), told


def list_cases():
    for name, (_, expected) in PROGRAMS.items():
        for after in range(len(expected)):
            for extent in ("partial", "total"):
                is_usual = (after, extent) == (1, "partial")
                yield pytest.param(name, after, extent, marks=() if is_usual else pytest.mark.release)


@pytest.mark.first_case
@pytest.mark.parametrize(("name", "after", "extent"), list(list_cases()))
def test_first_advice_is_true(name, after, extent, monkeypatch):
    function, expected = PROGRAMS[name]
    outage = Outage(after, extent == "partial")
    monkeypatch.setattr(service, "request", outage.request)
    handle = programs.deploy(function, max_attempts=2).enqueue()
    drain(with_scheduled=True)
    assert handle.refresh().state in ("failed", "paused")
    outage.is_over = True
    explanation = manage("belay_jobs", "show", str(handle.id))
    handle, told = follow_advice(handle.id, outage)
    if handle.state == "failed" and "may end with that error" in explanation:  # A handler had failed too.
        handle, told = follow_advice(handle.id, outage)

    assert handle.state == "succeeded", explanation
    made = outage.count_effects()
    assert set(made) == set(expected), (told, outage.accepted)
    repeated = {outage.steps[text] for text in made - Counter(expected)}
    assert repeated <= set(re.findall(r"# - step (\S+)", told)), told
