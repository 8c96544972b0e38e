"""The conventions by which the Belay SDKs store a batch's completion job in a workflow."""

from typing import Any, Final

from django_belay.contract.job import JSON, Job
from django_belay.exceptions import InvalidInput
from django_belay.inputs import InputCodec

#: The member names of a completion job: this package's, then the Elixir SDK's.
COMPLETION_NAMES: Final = ("on_complete", "on-complete")

#: The input key through which a completion job receives the batch ID.
BATCH_ID: Final = "batch_id"


def decode_arguments(codec: InputCodec, job: Job, value: JSON) -> dict[str, Any]:
    """Convert a job's decrypted input to keyword arguments, omitting a batch ID that it cannot accept.

    An SDK that does not know a completion job's signature always passes the batch ID.
    """
    try:
        return codec.decode(value)
    except InvalidInput:
        if BATCH_ID in codec.parameters or not _received_batch_id(job, value):
            raise
    return codec.decode({name: argument for name, argument in value.items() if name != BATCH_ID})


def _received_batch_id(job: Job, value: JSON) -> bool:
    return (
        job.wf_name in COMPLETION_NAMES and isinstance(value, dict) and value.get(BATCH_ID) == job.workflow_id
    )
