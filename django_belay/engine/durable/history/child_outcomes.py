"""The form in which a fork's history stores the outcomes of the original job's children."""

import base64
from dataclasses import asdict

from django_belay.contract import envelope
from django_belay.contract.job import Step
from django_belay.storage.base import ChildOutcome


def encode_outcome(outcome: ChildOutcome) -> bytes:
    """Encode a child's outcome for a fork's history. The result may be in another SDK's format."""
    return envelope.encode({**asdict(outcome), "result": base64.b64encode(outcome.result or b"").decode()})


def read_outcome(step: Step) -> ChildOutcome:
    fields = envelope.decode(step.value)
    return ChildOutcome(result=base64.b64decode(fields.pop("result")) or None, **fields)
