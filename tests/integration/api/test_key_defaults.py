"""Which default a key function gets for an omitted argument, and how the keys of earlier releases match."""

import pytest

from django_belay import Debounce, Unique
from django_belay.records.reserved import SERIAL_KEY
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import deploy, done, finish, last_error, reported, start

clock = programs.clock

OPTIONS = {
    "unique": lambda key: {"unique": key},
    "window": lambda key: {"unique": Unique(key, within=3600)},
    "debounce": lambda key: {"debounce": Debounce(10, key=key)},
    "serial": lambda key: {"serial": key},
    "partition_key": lambda key: {"partition_key": key},
}


def sitemap(language: str | None = None, page: int = 1):
    pass


def by_language(language="en"):
    return f"map-{language}"


def enqueue(option, key, **arguments):
    """Enqueue a call and return its stored key."""
    row = deploy(sitemap, meta={"tenant": 1}, **OPTIONS[option](key)).enqueue(**arguments).refresh().job
    return row.meta.get(SERIAL_KEY) or row.partition_key or row.unique_key


@pytest.mark.parametrize("option", OPTIONS)
def test_own_default_replaces_the_jobs_none(option):
    assert enqueue(option, lambda language="en": "map-" + language) == enqueue(option, "map-en")


def test_other_defaults_and_passed_arguments_are_kept():
    assert enqueue("unique", lambda language, page=0: f"{language}-{page}") == "None-1"
    assert enqueue("unique", by_language, language=None) == "map-None"


@pytest.mark.first_case
@pytest.mark.parametrize("option", ["unique", "window", "debounce", "serial"])
@pytest.mark.parametrize(
    ("function", "held"),
    [
        (by_language, "map-None"),
        (lambda **kwargs: f"map-{kwargs.get('language', 'en')}", "map-en"),
        (lambda page=None: f"map-{page}", "map-None"),
    ],
)
@override_belay(IDENTITY_META=["tenant"])
def test_key_of_an_earlier_release_matches_while_it_is_held(option, function, held):
    assert enqueue(option, held) == enqueue(option, function)


@pytest.mark.parametrize("function", [lambda page=0: f"{page}", lambda **kwargs: f"{kwargs.get('page', 0)}"])
def test_key_of_a_different_call_does_not_match(function):
    assert [enqueue("unique", function, page=0), enqueue("unique", function)] == ["0", "1"]


@pytest.mark.parametrize("held", ["map-None", "map-en"])
def test_continuation_compares_the_keys_of_every_release(held):
    def main(ctx, language: str | None = None):
        ctx.continue_as_new(language="fr")

    handle = deploy(main, serial=by_language).using(serial=held).enqueue()
    drain(limit=1)
    assert "another serial key" in last_error(handle)


def test_message_to_a_former_key_is_not_sent_again():
    def inbox(ctx, language: str | None = None):
        while True:
            done.append(ctx.receive())

    def main(ctx):
        recipient.send("hello")
        ctx.wait_signal("go")

    recipient = deploy(inbox, kind="programs.inbox", unique="map-None")
    handle = start(main)
    recipient = deploy(inbox, kind="programs.inbox", unique=by_language)
    assert (finish(handle), len(done), reported()) == ("succeeded", 1, "")
