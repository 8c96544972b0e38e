"""What code without a key can read in an encrypted job's record."""

from dataclasses import fields, replace

from django_belay.contract import envelope
from django_belay.contract.job import Step
from django_belay.records.encrypted_data import decrypt_step, encrypt_step
from django_belay.records.step_history import Header, read_header

KEYS = [bytes(32)]
#: Forks, retries and cleanup jobs read these from the storage.
OUTLINE = {
    "parents": ("order#1",),
    "call": "order#1/charge#1",
    "position": "order#1#1",
    "batch": 1,
    "has_read_key": True,
    "observed": ("reserve#1", 2),
    "holds_place": True,
    "schema": "north",
    "version": 2,
}
SECRETS = {
    "arguments": {"pin": "4711"},
    "hashes": {"mail": {"recipients-1": "4711"}},
    "argument_effects": {"client": {"token": "4711"}},
    "instances": "4711",
    "changes": ["4711"],
}


def test_header_keeps_only_its_outline():
    """A new field is encrypted. If it is read outside a run's ``History``, add it to the outline."""
    assert {one.name for one in fields(Header)} == {
        *OUTLINE,
        *SECRETS,
        "duration_ms",
        "types",
        "unversioned_hashes",
    }
    header = Header(**OUTLINE, **SECRETS, duration_ms=5, types="4711")
    data = envelope.encode(header.wrap("4711"))
    stored = Step(1, 1, header.call, encrypt_step(header.call, data, KEYS), 0, 0, None)
    assert b'"4711"' not in stored.value
    assert stored.value.startswith(b'{"$call":{"ms":5,"v":2,')
    assert read_header(stored) == Header(**OUTLINE, arguments={})
    plain = replace(stored, value=decrypt_step(stored.name, stored.value, KEYS))
    assert envelope.decode(plain.value) == envelope.decode(data)
