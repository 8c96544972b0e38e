"""The message for each journal error code: what was found, and what to do about it.

A finding is a format string for the error's details, and any further details are listed after it. The key
``code:detail`` applies if that is the first detail, and ``code/N`` if there are N details. ``{inner}`` stands
for the finding of the code in the first detail.
"""

from typing import Final

FINDINGS: Final = {
    # Records and segments
    "active_size_exceeds_format": "the active segment has {0:,} bytes, more than the format allows",
    "ambiguous_short_tail": "the file ends with only the first {0} of a record's or footer's bytes",
    "checksum": "it does not match its checksum",
    "corrupt_footer": "the segment's footer is invalid: {inner}",
    "corrupt_segment_header": "the segment's header is invalid: {inner}",
    "count_sequence_relation": "its record count does not match its first and last sequence numbers",
    "earlier_active_segment": "it has no footer",
    "first_sequence": "segment {0} should start at sequence number {1}, but starts at {2}",
    "header_checksum": "a record's header does not match its checksum",
    "id_or_store_mismatch": "the segment has been renamed or belongs to another store: {inner}",
    "incomplete": "the data ends after {0} of {1} bytes",
    "incomplete/3": "the data ends in a record's {0} after {1:,} bytes, with at least {2:,} missing",
    "incomplete_footer": "the file ends after {0} of the footer's {1} bytes",
    "incomplete_record": "the file ends inside a record",
    "incomplete_record/3": "the file ends in a record's {0}, after {1:,} of at least {2:,} bytes",
    "incomplete_segment_header": "the file ends after {0} of the header's {1} bytes",
    "invalid_magic": "the bytes are not the start of a record, header or footer",
    "invalid_store_id": "the store ID is zero or has the wrong length",
    "mismatch": "its {0} should be {1}, but is {2}",
    "payload_length_exceeds_format": "a record claims {0:,} bytes of data, but the format allows {1:,}",
    "record_checksum": "a record does not match its checksum",
    "record_count_exceeds_format": "the segment has {0:,} records, more than the format allows",
    "reserved_bytes": "its reserved bytes are not zero",
    "reserved_type": "a record has the reserved type {0}",
    "sealed_history_error": "a segment before the last one is incomplete: {inner}",
    "segment_crc": "the segment does not match the checksum in its footer",
    "segment_size_exceeds_format": "the file is larger than 1 GiB",
    "trailing_footer_bytes": "more bytes follow it",
    **dict.fromkeys(("sequence", "physical_sequence"), "expected sequence number {0}, but found {1}"),
    **dict.fromkeys(("invalid_format", "invalid_version"), "the format version is {0}, which is invalid"),
    "invalid_schema": "a record has the invalid payload schema {0}",
    "invalid_segment_id": "the segment ID {0} is out of range",
    "invalid_record_count": "the record count {0} is out of range",
    **dict.fromkeys(
        ("invalid_sequence", "invalid_first_sequence", "invalid_last_sequence"),
        "the sequence number {0} is out of range",
    ),
    # The contents of records
    "invalid_event": "an event has missing, unexpected or inconsistent fields",
    "invalid_event/1": "an event of type {0} has missing, unexpected or inconsistent fields",
    "invalid_extension": "an extension record of type {0} has an invalid field or body",
    "invalid_extension:json": "the body of an extension record is not valid JSON",
    "invalid_extension:nested too deeply": "a value is nested too deeply to be stored",
    "invalid_extension:surrogate": "a string contains a lone surrogate, which cannot be stored as UTF-8",
    "invalid_value": "a value of this type cannot be stored",
    "map_key": "a map has a key that is not a string",
    "map_order": "a map's keys are repeated or out of order",
    "mutation_kind": "a job's event has the invalid type {0}",
    "noncanonical_integer": "an integer that is encoded as negative is not negative",
    "nonfinite_float": "a number is infinite or NaN",
    "record_profile": "a record has a type that is not allowed at its position",
    "state_fields": "a job's fields are invalid for its state, {0}",
    "trailing_bytes": "a record has extra bytes after its value",
    "truncated_value": "a record ends in the middle of a value",
    "unknown_tag": "a value has the unknown type tag {0}",
    "utf8": "a string is not valid UTF-8",
    **dict.fromkeys(("invalid_mutation", "invalid_snapshot"), "a job's record has only {0} bytes"),
    **dict.fromkeys(("mutation_keys", "snapshot_keys"), "a job's record has missing or unexpected fields"),
    **dict.fromkeys(
        ("payload_hard_limit", "payload_too_large", "record_exceeds_segment", "snapshot_exceeds_segment"),
        "a record has {0:,} bytes, more than the format allows",
    ),
    **{
        field: f"a job's record has an invalid {field} field"
        for field in (
            "attempt", "availability_order", "definition", "diagnostic", "execution_token", "job_id",
            "next_attempt", "revision", "snapshot_state", "terminal_at", "timestamp",
        )
    },
    # Records that contradict earlier records
    "availability_order_conflict": "expected availability order {0}, but found {1}",
    "cancelled_schedule": "a record advances a schedule that has been cancelled",
    "due_conflict": "a record delivers an occurrence that is not the next one of its schedule",
    "duplicate_availability_order": "two jobs have the availability order {0}",
    "duplicate_insert": "a record inserts a job that already exists",
    "duplicate_snapshot": "the base segments contain an entry twice",
    "invalid_transition": "the event {1!r} cannot apply to a job that is {0}",
    "invalid_transition:frame already open": "an atomic write begins inside another",
    "invalid_transition:no such frame": "a record ends the atomic write {1!r}, which has not begun",
    "invalid_transition:core job": "a record changes the columns of a job that has no extended row",
    "job_not_completed": "a record stores a result for a job that has not succeeded",
    "logical_revision_exhausted": "a record changes a job that has reached the highest revision",
    "missing_job": "a record changes a job that does not exist",
    "missing_schedule": "a record changes a schedule that does not exist",
    "revision_conflict": "a record names revision {0}, but the current revision is {1}",
    "revision_conflict/3": "a record names revision {1} of the schedule {0!r}, whose revision is {2}",
    "snapshot_order": "entries of the base segments are out of order",
    # STORE-V2, CURRENT and MANIFEST
    "base_digest": "the base segment does not match its SHA-256 digest in MANIFEST",
    "base_inventory": "base segment {0} does not hold the records that MANIFEST lists",
    "base_size": "the base segment has {1:,} bytes, but MANIFEST lists {0:,}",
    "epoch_mismatch": "the file belongs to generation {1}, but CURRENT points to {0}",
    "manifest_digest": "the file does not match its SHA-256 digest in CURRENT",
    "manifest_length": "the manifest's length of {0:,} bytes is too large or differs from the file's",
    "metadata_checksum": "the file does not match its checksum",
    "metadata_length": "the file has the wrong size, {0:,} bytes",
    "metadata_missing_or_invalid": "the file is missing or is not a regular file",
    "metadata_missing_or_invalid/1": "the file has the wrong size ({0:,} bytes), or is a link or directory",
    "store_id_mismatch": "the file belongs to store {1} instead of {0}",
    "tail_frontier": "the first tail segment starts at sequence number {1}, but MANIFEST lists {0}",
    **dict.fromkeys(("current_fields", "manifest_id", "store_id"), "the store or generation ID is invalid"),
    **dict.fromkeys(("current_format", "manifest_format", "marker_format"), "the file's signature is wrong"),
    **dict.fromkeys(
        ("manifest_entries", "manifest_fields", "manifest_keys"), "the manifest has missing or invalid fields"
    ),
    **{
        field: f"the manifest has an invalid {field} field"
        for field in (
            "availability_frontier", "base_segments", "captured_at", "source_epoch", "source_frontier",
            "source_segments", "terminal_retention",
        )
    },
    # The directory and its lock
    "already_initialized": "the directory already exists",
    "epochs_missing": "the store has no epochs directory",
    "existing_root_or_lock_missing": "the store's directory or lock file does not exist",
    "hard_link": "the file has more than one hard link",
    "initialization_required": "the directory does not contain a store",
    "invalid_name_encoding": "the directory has a file whose name is not valid UTF-8",
    "missing_history": "the store has no segment files",
    "missing_metadata": "the store has no {0} file",
    "authority_metadata_missing": "the file is missing, or is a link or directory",
    "noncontiguous_ids": "segment {0} is missing, but segment {1} exists",
    "tail_missing": "the store must have at least {0} segments, but one or more are missing",
    "unexpected_epoch_topology": "the directory must contain only the file MANIFEST and the directory segments",
    "v2_root_has_v1_segments": "the store contains the segments directory of a Store v1 store",
    "zero_byte_segment": "the segment file is empty",
    **dict.fromkeys(("source_owned", "store_busy"), "another process has locked the store"),
    **dict.fromkeys(("unexpected_directory", "unexpected_root_directory"), "the store has an extra directory"),
    **dict.fromkeys(
        ("invalid_staging_file", "malformed_segment_name", "unexpected_epoch_segment_entry"),
        "the entry is neither a segment nor a valid temporary file",
    ),
    **dict.fromkeys(
        ("unsafe_file", "unsupported_entry_type", "unsupported_root_entry"),
        "the entry is a link or a special file",
    ),
    # Paths, backups and arguments
    "archive_checksum_mismatch": "the backup's file {0} is missing, extra or different from the catalog's entry",
    "byte_budget": "the store has more than {0:,} bytes",
    "catalog_budget": "the catalog has {0:,} bytes, more than any backup writes",
    "catalog_must_be_external": "the catalog is inside the source, the destination or another store",
    "destination_exists": "the destination already exists",
    "extension_body_too_large": "the data to store has {0:,} bytes, but a record holds at most {1:,}",
    "file_budget": "the store has more than {0:,} files",
    "filesystem_not_durable": "the file system ({0}) is held in memory",
    "filesystem_not_validated": "the file system ({0}) is not known to be durable",
    "invalid_catalog": "the file is not a valid backup catalog",
    "max_insert_args_bytes": "the job's arguments have {0:,} bytes, but the limit is {1:,}",
    "overlapping_paths": "one store would be inside another",
    "restore_catalog_required": "no catalog was given to verify the backup",
    "unsafe_name": "the directory has a name that is not printable ASCII, or is more than eight levels deep",
    "unsafe_path": "the path is not absolute and normalized",
    **dict.fromkeys(("invalid_options", "unknown_kind"), "an argument is invalid"),
    # Limits
    "directory_entries": "the directory has more than {0:,} entries",
    "recovery_deadline": "reading the store took more than {0:g} s",
    "resource_limit": "a value exceeds the {0} limit",
    "resource_limit:depth": "a value is nested more deeply than the depth limit allows",
    "resource_limit:output_nodes": "a value has more elements than the output_nodes limit allows",
    "segment_id_exhausted": "the store has used its last segment ID",
    "sequence_exhausted": "the store has used its last sequence number",
    # Writing and compaction
    "caller_lost": "the store was opened by the parent of this forked process",
    "candidate_limit": "the compacted store needs more than the {0:,} bytes that are available",
    "candidate_mismatch": "the compacted copy conflicts with the store's records",
    "changed_file_or_short_read": "expected to read {0:,} bytes, but got {1:,}",
    "compaction_cancelled": "the compaction was cancelled after {0:,} records",
    "compaction_not_admitted": "the store cannot be compacted now",
    "compaction_not_admitted/0": "another compaction is running",
    "insufficient_headroom": "the disk has no room for the compacted copy of the store",
    "mutation_not_admitted": "the store is not accepting writes",
    "mutation_not_admitted/0": "the store is closed, or is switching to its compacted copy",
    "online_delta_too_large": "{0:,} bytes were written during the compaction, more than a segment holds",
    "poisoned": "an earlier write failed, so the store accepts no more writes",
    "projection_failed": "the temporary SQLite file of finished jobs cannot be read or written: {0}",
    "rename_noreplace_unsupported": "the file system cannot rename a file without overwriting the target",
    "source_segments_missing": "a segment disappeared during the compaction",
    "successor_mismatch": "the next segment's file already exists",
    "unknown_publication_outcome": "writing CURRENT failed, so the compaction may or may not have taken effect",
    "write_mismatch": "the file's size or contents differ from the data that was written",
    "writer_state_mismatch": "the active segment differs from the records that were written to it",
    **dict.fromkeys(
        ("published_candidate_mismatch", "renamed_candidate_mismatch"),
        "a segment of the compacted copy changed after it was written",
    ),
    **dict.fromkeys(("authority_changed", "source_current_changed"), "STORE-V2 or CURRENT has been replaced"),
    **dict.fromkeys(
        ("path_or_extent_changed", "root_changed", "source_changed", "v2_frozen_view_changed"),
        "a file or directory was added, changed or removed while the store was locked",
    ),
}  # fmt: skip

#: Findings for intact data of another version. Some of these codes report damage if their kind differs.
UNSUPPORTED_FINDINGS: Final = {
    "mutation_kind": "a job's event has the unknown type {0}",
    "record_profile/3": "record type {0} with schema {1} is unknown in a {2} segment",
    "store_v1_unsupported": "the store is in the Store v1 format",
    "unknown_event_type": "the record type {0} is unknown",
    **dict.fromkeys(("flags", "unsupported_flags"), "a header or footer has the unknown flags {0:#04x}"),
    **dict.fromkeys(("format", "unsupported_version"), "the data has format version {0} instead of 1"),
    **dict.fromkeys(
        ("payload_schema", "unsupported_payload_schema"), "record type {0} has a new schema, {1}"
    ),
    **dict.fromkeys(("unsupported_segment_flags", "unsupported_segment_version"), "{inner}"),
}
UNSUPPORTED_FINDING: Final = "the data is in a newer format"

_OPTIONS: Final = 'BELAY["STORAGE"]["OPTIONS"]'
_CHECK_DISK: Final = "Check the disk and the system log, then restart the process."
_RESTORE_OR_SALVAGE: Final = (
    "The store is damaged. Keep the directory, and restore a backup or copy the records before the damage "
    "with `belay_journal salvage SOURCE DESTINATION`."
)
_OTHER_VERSION: Final = (
    "This release reads Store-v2 up to Tay 1.8. Leave the store unchanged and open it with the version that "
    "wrote it."
)
NO_SALVAGE: Final = "The store cannot be salvaged without this file. Keep the directory and restore a backup."
REJECTED: Final = "Nothing was written. Correct the value and try again."

ADVICE_BY_KIND: Final = {
    "argument": REJECTED,
    "changed_view": "Stop any other program that modifies the store's directory, and try again.",
    "consumer_rejected": _RESTORE_OR_SALVAGE,
    "continuity": _RESTORE_OR_SALVAGE,
    "discovery": "Keep a copy of the store, then move whatever does not belong in it elsewhere, or restore a "
    "backup.",
    "incomplete_tail": "The last write was interrupted. Run `belay_journal salvage --replace`.",
    "initialization_required": "Correct the path, or create a store with `belay_journal init`.",
    "invalid_payload": _RESTORE_OR_SALVAGE,
    "io": _CHECK_DISK,
    "ownership_busy": "Stop all workers and any `belay_journal serve`. Django starts one on demand, which runs "
    "while a web process or shell is connected to it.",
    "ownership_unavailable": "The path must be a directory containing STORE-V2 and the file .tay-owner.lock. "
    "If only the lock file is missing and no process uses the store, create it as an empty file.",
    "physical_corruption": "The store is damaged. Run `belay_journal salvage --replace`, which recovers from a "
    "power failure and changes nothing if the damage has another cause.",
    "resource_limit": "The data may be valid. Try again with a higher limit.",
    "uncertain_activation": f"The store could not be opened for writing. {_CHECK_DISK}",
    "unsupported_physical": _OTHER_VERSION,
    "unsupported_semantics": _OTHER_VERSION,
}
#: Advice for a code, or for ``code:detail``, takes precedence over the advice for its kind.
ADVICE: Final = {
    "already_initialized": "Nothing was changed. Choose a new path, or pass `--use-empty` if it is empty.",
    "archive_checksum_mismatch": "Nothing was restored. Use the catalog of this backup, or another backup.",
    "byte_budget": "Nothing was copied. Increase `--max-bytes`.",
    "caller_lost": "Open the store once, in the process that uses it.",
    "catalog_must_be_external": "Nothing was copied. Keep the catalog outside every store.",
    "destination_exists": "Move it, or choose another path.",
    "directory_entries": "Move any files that are not part of the store elsewhere.",
    "eloop": "Symbolic links are not followed, so use the real path.",
    "enoent": "Check the path and its parent directories. If part of a store is missing, restore a backup.",
    "enotdir": "Use the path of a directory.",
    "erofs": "Mount the file system for writing. If it became read-only by itself, check the disk.",
    "extension_body_too_large": "Nothing was written. Store large data elsewhere and keep a reference to it.",
    "file_budget": "Nothing was copied. Increase `--max-files`.",
    "filesystem_not_durable": "Choose a directory on a disk, or use `--durability write` in development.",
    "filesystem_not_validated": "Use a permanent directory on ext4, XFS or Btrfs. Otherwise, set the option "
    "validated_filesystem (`--validated-filesystem`) if you trust it, or durability to write "
    "(`--durability write`) in development.",
    "noncontiguous_ids": "Restore the missing file or a backup. If the file is newer than the last compaction, "
    "`belay_journal salvage` can keep the records before it.",
    "overlapping_paths": "Choose a path that is outside every store.",
    "projection_failed": "The store is intact. Check the disk and its free space, then restart the process.",
    "recovery_deadline": f"The store may be intact, so increase open_timeout in {_OPTIONS}.",
    "rename_noreplace_unsupported": "Use a directory on ext4, XFS or Btrfs.",
    "resource_limit:depth": f"The data may be valid, so increase max_value_depth in {_OPTIONS}.",
    "resource_limit:output_nodes": f"The data may be valid, so increase max_value_nodes in {_OPTIONS}.",
    "restore_catalog_required": "Pass the backup's catalog file with `--verify CATALOG`.",
    "store_v1_unsupported": "Only Store-v2 is supported, so migrate it with Tay 1.4.x first.",
    "zero_byte_segment": NO_SALVAGE,
    **dict.fromkeys(("base_digest", "base_inventory", "base_size", "tail_missing"), NO_SALVAGE),
    **dict.fromkeys(
        ("id_or_store_mismatch", "sealed_history_error", "tail_frontier"),
        _RESTORE_OR_SALVAGE,
    ),
    **dict.fromkeys(("hard_link", "unsafe_file"), "Replace it with a regular file that has no other links."),
    **dict.fromkeys(("catalog_budget", "invalid_catalog"), "Use the catalog that the backup command wrote."),
    **dict.fromkeys(("eacces", "eperm"), "Run as the user that owns the store, or correct the permissions."),
    **dict.fromkeys(("emfile", "enfile"), "Increase the limit on open files (`ulimit -n`)."),
    **dict.fromkeys(
        ("candidate_limit", "edquot", "enospc", "insufficient_headroom"), "Free some space and try again."
    ),
    **dict.fromkeys(
        ("authority_metadata_missing", "epochs_missing", "missing_history", "missing_metadata"),
        "Restore a backup, or delete the directory if an interrupted `init` left it.",
    ),
    **dict.fromkeys(
        ("segment_id_exhausted", "sequence_exhausted"),
        "The store is now read-only. Copy it to a new store with `belay_journal salvage SOURCE DESTINATION`.",
    ),
    **dict.fromkeys(
        ("candidate_mismatch", "published_candidate_mismatch", "renamed_candidate_mismatch"),
        "Compact the store again. If that fails too, check the disk and run `belay_journal verify`.",
    ),
    **dict.fromkeys(
        ("compaction_cancelled", "compaction_not_admitted", "mutation_not_admitted", "online_delta_too_large"),
        "No data was changed. Try again later.",
    ),
}  # fmt: skip
