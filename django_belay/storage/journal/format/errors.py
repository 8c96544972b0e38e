"""Build journal errors. Each has a specific code (``refusal``) and a broader category (``kind``)."""

from __future__ import annotations

from typing import Final

from django_belay.exceptions import CorruptRecord, JournalError, JournalLocked, UnsupportedFormat

_CORRUPT: Final = frozenset(
    {
        "physical_corruption",
        "incomplete_tail",
        "continuity",
        "invalid_payload",
        "consumer_rejected",
        "discovery",
    }
)
_UNSUPPORTED: Final = frozenset({"unsupported_physical", "unsupported_semantics"})

_RESTORE_OR_SALVAGE: Final = (
    "the store is corrupt; keep the directory, and restore a backup or run `belay_journal salvage`"
)
_NO_SALVAGE: Final = "the store cannot be salvaged without this file; keep the directory and restore a backup"
_OTHER_VERSION: Final = (
    "the format is not supported (this version reads Store-v2 up to Tay 1.8); "
    "leave the store unchanged and open it with the version that wrote it"
)
_INCOMPLETE_INIT: Final = (
    "the store is incomplete; restore a backup, or delete the directory if an interrupted `init` left it"
)
_INCOMPLETE: Final = "the store is incomplete; run `belay_journal verify` for details"
_DISK_FULL: Final = "the file system is full; free some space and try again"
_NO_HEADROOM: Final = (
    "compaction needs disk space for a new copy of the remaining jobs; free some space and try again"
)
_OPTIONS: Final = 'BELAY["STORAGE"]["OPTIONS"]'
_EXHAUSTED: Final = "the store is now read-only; run `belay_journal salvage` to copy it to a new store"

_ADVICE_BY_KIND: Final = {
    "argument": "the request was rejected; check its arguments",
    "ownership_busy": "another process has locked the store; stop all workers and any `belay_journal serve` "
    "(Django starts one on demand, which runs while a web process or shell is connected to it)",
    "ownership_unavailable": "the store cannot be locked; check the path and its permissions",
    "initialization_required": "create a store with `belay_journal init`",
    "discovery": "the store has missing or unexpected files; keep a copy of the directory, "
    "then restore the missing files or remove the unexpected ones",
    "incomplete_tail": "the last write was interrupted; run `belay_journal salvage --replace`",
    "physical_corruption": "the store is corrupt; run `belay_journal salvage --replace`, which recovers from "
    "a power failure and changes nothing if the damage has another cause",
    "continuity": _RESTORE_OR_SALVAGE,
    "unsupported_physical": _OTHER_VERSION,
    "unsupported_semantics": _OTHER_VERSION,
    "invalid_payload": _RESTORE_OR_SALVAGE,
    "consumer_rejected": _RESTORE_OR_SALVAGE,
    "resource_limit": "a limit was exceeded, but the data may be valid; try again with a higher limit",
    "changed_view": "another program modified the store's directory; stop that program and try again",
    "io": "a file operation failed; check the system log and the disk, then try again",
    "uncertain_activation": "the store could not be opened for writing; restart this process",
}
# Advice for a specific error code takes precedence over the advice for its kind.
_ADVICE_BY_CODE: Final = {
    "already_initialized": "choose a path that does not exist, or pass `--use-empty` to use an empty "
    "directory (nothing was changed)",
    "archive_checksum_mismatch": "the backup does not match the catalog; use another catalog or backup",
    "authority_metadata_missing": _INCOMPLETE_INIT,
    "base_digest": _NO_SALVAGE,
    "base_size": _NO_SALVAGE,
    "byte_budget": "the store exceeds the size limit; increase `--max-bytes`",
    "candidate_limit": _NO_HEADROOM,
    "catalog_must_be_external": "the catalog must be outside the source, the destination and any other store",
    "destination_exists": "the destination already exists; move it or choose another path",
    "eacces": "run the command as a user who can access the path and its parent directories",
    "enoent": "check the path, and create any missing directories",
    "enotdir": "the path must be a directory",
    "eloop": "symbolic links are not followed; use the real path",
    "enospc": _DISK_FULL,
    "epochs_missing": _INCOMPLETE_INIT,
    "existing_root_or_lock_missing": "the path must be a directory containing STORE-V2 and .tay-owner.lock",
    "file_budget": "the store has too many files; increase `--max-files`",
    "filesystem_not_durable": "the file system is held in memory; choose a directory on a disk, "
    "or use `--durability write` in development",
    "filesystem_not_validated": "this location is not known to be durable; use a permanent directory on "
    "ext4, XFS or Btrfs, `--validated-filesystem` if you trust it, or `--durability write` in development",
    "insufficient_headroom": _NO_HEADROOM,
    "insufficient_space": _DISK_FULL,
    "invalid_catalog": "use the catalog file that `belay_journal backup` created",
    "missing_history": _INCOMPLETE,
    "missing_metadata": _INCOMPLETE,
    "overlapping_paths": "stores cannot be nested; choose a path outside any existing store",
    "recovery_deadline": f"reading the store took too long; increase open_timeout in {_OPTIONS}",
    "resource_limit": "a value exceeds a decoding limit, but may be valid; increase max_value_nodes (for "
    f"output_nodes) or max_value_depth (for depth) in {_OPTIONS}",
    "restore_catalog_required": "pass the backup's catalog file with `--verify CATALOG`",
    "segment_id_exhausted": _EXHAUSTED,
    "sequence_exhausted": _EXHAUSTED,
    "store_v1_unsupported": "only the Store-v2 format is supported",
    "unsafe_file": "only regular files with a single hard link can be copied; remove the file or its links",
    "unsafe_name": "file names must be printable ASCII and at most eight directories deep; "
    "remove any other files from the store",
    **dict.fromkeys(
        (
            "metadata_missing_or_invalid", "metadata_length", "metadata_checksum", "marker_format",
            "current_format", "store_id", "current_fields", "store_id_mismatch", "epoch_mismatch",
            "manifest_digest", "manifest_length", "manifest_keys", "manifest_entries", "manifest_fields",
            "manifest_format", "manifest_id", "base_inventory",
        ),
        _NO_SALVAGE,
    ),
}  # fmt: skip


def with_location(
    error: JournalError,
    *,
    path: str | None = None,
    offset: int | None = None,
    last_good_sequence: int | None = None,
) -> JournalError:
    """Return a copy of the error with its location added. Existing location fields take precedence."""
    return journal_error(
        error.kind,
        error.refusal,
        *error.details,
        path=error.path if error.path is not None else path,
        offset=error.offset if error.offset is not None else offset,
        last_good_sequence=(
            error.last_good_sequence if error.last_good_sequence is not None else last_good_sequence
        ),
    )


def with_diagnosis(error: JournalError, description: str, advice: str | None = None) -> JournalError:
    """Return a copy of the error whose message describes the file or directory found at its path."""
    location = "" if error.path is None else f" in {error.path}"
    advice = advice or _get_advice(error.kind, error.refusal)
    return _get_error_class(error.kind)(
        f"{error.refusal}{location}: found {description}; {advice}",
        refusal=error.refusal,
        kind=error.kind,
        details=(description,),
        path=error.path,
        offset=error.offset,
        last_good_sequence=error.last_good_sequence,
    )


def with_advice(error: JournalError, advice: str) -> JournalError:
    """Return a copy of the error with ``advice`` in place of the default advice."""
    return journal_error(
        error.kind,
        error.refusal,
        *error.details,
        path=error.path,
        offset=error.offset,
        last_good_sequence=error.last_good_sequence,
        advice=advice,
    )


def journal_error(
    kind: str,
    code: str,
    *details: object,
    path: str | None = None,
    offset: int | None = None,
    last_good_sequence: int | None = None,
    advice: str | None = None,
) -> JournalError:
    """Build an exception whose message has the form "code (details) in path: advice"."""
    message = code if not details else f"{code} ({', '.join(str(item) for item in details)})"
    if path is not None:
        message += f" in {path}"
    if offset is not None:
        message += f" at byte {offset}"
    if last_good_sequence is not None:
        message += f", last good sequence {last_good_sequence}"
    advice = advice or _get_advice(kind, code)
    if advice:
        message += f": {advice}"
    return _get_error_class(kind)(
        message,
        refusal=code,
        kind=kind,
        details=details,
        path=path,
        offset=offset,
        last_good_sequence=last_good_sequence,
    )


def _get_advice(kind: str, code: str) -> str:
    advice = _ADVICE_BY_CODE.get(code)
    # The same codes report damaged metadata and the intact metadata of a newer version.
    if advice is None or (advice == _NO_SALVAGE and kind in _UNSUPPORTED):
        return _ADVICE_BY_KIND.get(kind, "")
    return advice


def _get_error_class(kind: str) -> type[JournalError]:
    if kind in _CORRUPT:
        return CorruptRecord
    if kind in _UNSUPPORTED:
        return UnsupportedFormat
    if kind == "ownership_busy":
        return JournalLocked
    return JournalError
