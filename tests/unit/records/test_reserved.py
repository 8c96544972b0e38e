"""Every reserved name is declared once, in ``records/reserved.py``."""

import ast
import re

from django_belay.records.reserved import RECORDS, Lifetime, Place, Trait, select
from tests.prerequisites import ROOT

PACKAGE = ROOT / "django_belay"
#: The modules that may spell out a name: the declaration, and those of the contract that it refers to.
SOURCES = {"records/reserved.py", "contract/names.py", "contract/outcome.py", "contract/encryption.py"}
#: Placeholders in output, which are never stored, and one case of ``$<type>``.
NOT_RECORDS = {"$opaque", "$truncated", "$dict"}
NAME = r"\$[a-z][a-z_-]*"
DECLARED = {name for record in RECORDS for name in re.findall(NAME, record.pattern)}


def find_names(path):
    """Return the reserved names that start a string literal, or a JSON key inside one."""
    source = path.read_text()
    nodes = ast.walk(ast.parse(source)) if "$" in source else ()
    values = [node.value for node in nodes if isinstance(node, ast.Constant)]
    texts = [value.decode("latin-1") if isinstance(value, bytes) else str(value) for value in values]
    return {match[1] for text in texts if (match := re.match(rf'(?:\\|\{{")?({NAME})', text))} - NOT_RECORDS


def test_modules_take_their_names_from_the_declaration():
    found = {str(path.relative_to(PACKAGE)): find_names(path) for path in PACKAGE.rglob("*.py")}
    assert {module for module, names in found.items() if names} == SOURCES
    assert set().union(*found.values()) == DECLARED


def test_statements_use_only_declared_names():
    used = {name for path in PACKAGE.rglob("*.sql") for name in re.findall(NAME, path.read_text())}
    assert {"$inbox", "$lease"} <= used <= DECLARED


def test_each_record_is_declared_once():
    assert len({(record.place, record.prefix) for record in RECORDS}) == len(RECORDS)


def test_each_lifetime_is_one_that_pruning_implements_for_its_place():
    implemented = {
        Place.SIGNAL: {Lifetime.JOB, Lifetime.UNFINISHED, Lifetime.TTL},
        # A signal that is always kept has no timestamp.
        Place.SCOPE: {Lifetime.UNFINISHED, Lifetime.RECIPIENT, Lifetime.LINE, Lifetime.TTL, Lifetime.ALWAYS},
        Place.QUEUE: {Lifetime.NEVER},
        Place.RATE: {Lifetime.LIMIT, Lifetime.QUEUE, Lifetime.ALWAYS},
    }
    assert [one for one in RECORDS if one.lifetime not in implemented.get(one.place, {Lifetime.JOB})] == []


def test_traits_that_stored_histories_depend_on():
    """Replay skips or expects these records, so a change here affects jobs in flight."""
    assert set(select(Place.STEP, Trait.CALL)) == {
        "$await:", "$clear:", "$sleep:", "$spawn:", "$failed:", "$retry:", "$started:",
    }  # fmt: skip
    assert set(select(Place.STEP, Trait.HIDDEN)) == {
        "$woke:$timeout:", "$sharing:", "$sharing:key:", "$sharing:gap", "$throttled:", "$free_retry",
        "$cleanup:", "$started:", "$nested:", "$nested:$call:", "$transaction:", "$child:", "$children:", "$woke:",
        "$effects:", "$erased:", "$effects:snoozed:", "$returned:", "$wake:", "$nested:$spawn:input:", "$abort:", "$abort:call:@undo:", "$saved:", "$forced:", "$now:",
        "$sharing:unfrozen:", "$sharing:retried:", "$sharing:rules:", "$again:", "$sharing:raised:", "$sharing:accepted:",
        "$sharing:callback:", "$sharing:race:", "$sharing:handler:", "$data:", "$unconfirmed:",
    }  # fmt: skip
