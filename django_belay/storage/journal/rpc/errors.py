"""Serialize exceptions for RPC responses. Only the classes on an allow-list are reconstructed."""

import os
from typing import Any, Final

from django_belay import exceptions
from django_belay.exceptions import BelayError, StorageError
from django_belay.storage.base import AckGroupError, AckResult

from .codec import build_codec

_NAMES: Final = (
    "ConfigurationError", "Conflict", "Contended", "ContractTooNew", "CorruptRecord", "EnqueueError",
    "InvalidCron", "InvalidInput", "InvalidQueue", "InvalidWorkflow", "JobNotFound", "JournalError",
    "JournalFull", "JournalLocked", "NotSupportedByProfile", "PayloadErased", "PayloadTooLarge", "SchemaError",
    "SchemaMissing", "SchemaTooOld", "StorageError", "Unavailable", "UnknownKind", "UnsupportedFormat",
    "WorkflowNotFound", "NoRecipient", "ApprovalNotPending", "KeyConflict",
)  # fmt: skip
_CLASSES: Final[dict[str, type[BelayError]]] = {name: getattr(exceptions, name) for name in _NAMES}
_RESULTS: Final = build_codec(list[AckResult | None], where="AckGroupError.results")
_GROUP: Final = "AckGroupError"
_SCALARS: Final = (str, int, float, bool, type(None))


def encode_error(error: Exception) -> list[Any]:
    """Return ``[class name, message, attributes]``. Unlisted classes are encoded as ``StorageError``."""
    if isinstance(error, AckGroupError):
        failures = [[index, encode_error(failure)] for index, failure in error.failures.items()]
        return [_GROUP, str(error), {"results": _RESULTS.to_json(error.results), "failures": failures}]
    name = type(error).__name__
    if _CLASSES.get(name) is not type(error):
        finding = f"Unexpected error in the journal owner (process {os.getpid()}): {name}: {error!s:.2000}"
        advice = "Set its django_belay.journal logger to DEBUG to see the traceback."
        return ["StorageError", f"{finding.removesuffix('.')}. {advice}", {}]
    return [name, str(error), {key: _to_json(value) for key, value in vars(error).items()}]


def _to_json(value: object) -> Any:
    """Convert an exception attribute to JSON, falling back to its ``repr()``."""
    if isinstance(value, tuple | list):
        return [_to_json(item) for item in value]
    return value if isinstance(value, _SCALARS) else repr(value)


def decode_error(data: Any, fallback: str) -> Exception:
    """Reverse :func:`encode_error`. An unknown error becomes ``StorageError(fallback)``."""
    match data:
        case [str(name), str(text), dict(attributes)] if name in _CLASSES:
            return _rebuild(_CLASSES[name], text, attributes)
        case [str(name), str(), {"results": results, "failures": list(failures)}] if name == _GROUP:
            try:
                return AckGroupError(
                    _RESULTS.from_json(results),
                    {int(index): decode_error(failure, fallback) for index, failure in failures},
                )
            except TypeError, ValueError:  # Includes DecodeError.
                pass
    return StorageError(fallback)


def _rebuild(cls: type[BelayError], text: str, attributes: dict[str, Any]) -> BelayError:
    """Create an exception without calling ``__init__()``, which may not accept a formatted message."""
    error = cls.__new__(cls)
    error.args = (text,)
    for key, value in attributes.items():
        setattr(error, key, tuple(value) if key == "details" and isinstance(value, list) else value)
    return error
