"""Read and write export files, which contain one JSON object per line.

The first line holds the format, the version and each table's row count. The rows follow in the order of
:data:`~django_belay.storage.transfer.TABLES`. The last line holds the SHA-256 of all previous lines.
"""

import codecs
import hashlib
import json
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeAlias

from django_belay.exceptions import StorageError
from django_belay.storage.transfer import TABLES, Row, Transferable

FORMAT: Final = "django_belay rows"
VERSION: Final = 1
#: The limit for the first line, so that a large file of another format is rejected without reading it.
MAX_HEADER_BYTES: Final = 65_536
#: A longer line is read into memory only if the file's checksum is correct.
MAX_UNVERIFIED_BYTES: Final = 2**20

_AGAIN: Final = "Export the data again."
_NOT_AN_EXPORT: Final = "is not a django_belay export. Use a file that 'belay_journal export' wrote."

#: A callback that receives the current table, the number of rows processed and the total number of rows.
Progress: TypeAlias = Callable[[str, int, int], None]


class TransferError(StorageError):
    """An export or import was rejected. No data was changed."""


def write(path: Path, source: Transferable, *, storage: str, progress: Progress) -> dict[str, int]:
    """Export every row and return each table's row count. ``path`` appears only once the file is complete.

    Raises:
        TransferError: The file already exists, or a row count changed during the export.
    """
    if path.exists():
        raise TransferError(f"{path} already exists. Remove it or choose another file.")
    counts = source.count()
    part = path.with_name(f"{path.name}.part")
    try:
        with open(part, "xb", opener=_open_private) as file:
            digest = hashlib.sha256()
            for line in _generate_lines(source, counts, storage, progress):
                data = _encode_line(line)
                digest.update(data)
                file.write(data)
            file.write(_encode_line({"end": True, "sha256": digest.hexdigest()}))
            file.flush()
            os.fsync(file.fileno())
        os.link(part, path)  # Unlike a rename, this never overwrites an existing file.
    except FileExistsError:
        raise TransferError(
            f"{path} or {part} already exists. Another export is running or was interrupted. Wait for it, "
            "or remove the file."
        ) from None
    except BaseException:
        part.unlink(missing_ok=True)
        raise
    part.unlink()
    return counts


def _open_private(path: str, flags: int) -> int:
    """Open a file that only its owner can access, because exports contain job inputs and results."""
    return os.open(path, flags, 0o600)


def _encode_line(content: Mapping[str, Any]) -> bytes:
    return json.dumps(content, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"


def _generate_lines(
    source: Transferable, counts: Mapping[str, int], storage: str, progress: Progress
) -> Iterator[dict[str, Any]]:
    total, done = sum(counts.values()), 0
    yield {"format": FORMAT, "version": VERSION, "storage": storage, "counts": counts}
    for table in TABLES:
        before = done
        for row in source.dump(table):
            yield {"table": table, "row": row}
            done += 1
            progress(table, done, total)
        if done - before != counts[table]:
            raise TransferError(
                f"The row count of {table} changed from {counts[table]:,} to {done - before:,} during the "
                "export. Stop all processes that use the storage backend and export again."
            )


def check(path: Path) -> dict[str, int]:
    """Validate a whole export file and return each table's row count.

    Raises:
        TransferError: The file is not an export, has an unsupported version, or is truncated or corrupt.
    """
    counts: dict[str, int] = dict.fromkeys(TABLES, 0)
    digest = hashlib.sha256()
    header: dict[str, Any] | None = None
    try:
        file = path.open("rb")
    except OSError as error:
        raise TransferError(
            f"Cannot read {path}: {error.strerror}. Check the path and its permissions."
        ) from error
    with file:
        for number, data in enumerate(_read_lines(path, file), 1):
            line = _parse_line(path, number, data)
            if header is None:
                header = _check_header(path, line)
            elif "end" in line:
                is_last = not file.read(MAX_HEADER_BYTES).strip()
                if line.get("sha256") != digest.hexdigest() or counts != header["counts"] or not is_last:
                    raise TransferError(f"{path} is corrupt: its contents changed after the export. {_AGAIN}")
                return counts
            else:
                counts[_get_table(path, number, line)] += 1
            digest.update(data)
    if header is None:
        raise TransferError(f"{path} is empty. Expected a django_belay export.")
    raise TransferError(
        f"{path} is truncated after row {sum(counts.values()):,} of {sum(header['counts'].values()):,}. "
        "Export the data again."
    )


def _read_lines(path: Path, file: BinaryIO) -> Iterator[bytes]:
    """Yield lines as they were exported, without the byte order mark and CRLF that Windows programs add."""
    data = file.readline(MAX_HEADER_BYTES).removeprefix(codecs.BOM_UTF8)
    limit = MAX_UNVERIFIED_BYTES
    while data:
        yield data.removesuffix(b"\n").removesuffix(b"\r") + b"\n"
        data = file.readline(limit)
        if len(data) == limit and not data.endswith(b"\n"):
            _verify_checksum(path)
            limit = -1
            data += file.readline()


def _verify_checksum(path: Path) -> None:
    """Compare a file with the checksum in its last line, without holding a whole line in memory."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        piece = file.readline(MAX_HEADER_BYTES).removeprefix(codecs.BOM_UTF8)
        while piece and b"\0" not in piece:  # JSON escapes both NUL and CR.
            if piece.startswith(b'{"end":') and digest.hexdigest().encode() in piece:
                return
            digest.update(piece.replace(b"\r", b""))
            piece = file.readline(MAX_UNVERIFIED_BYTES)
    raise TransferError(f"{path} is corrupt or truncated. {_AGAIN}")


def _parse_line(path: Path, number: int, data: bytes) -> dict[str, Any]:
    try:
        line = json.loads(data)
    except ValueError, RecursionError:
        line = None
    if not isinstance(line, dict):
        if number == 1:
            raise TransferError(f"{path} {_NOT_AN_EXPORT}")
        raise TransferError(f"{path} is corrupt: line {number:,} is not a JSON object. {_AGAIN}")
    return line


def _check_header(path: Path, line: dict[str, Any]) -> dict[str, Any]:
    counts = line.get("counts")
    has_counts = isinstance(counts, dict) and all(type(count) is int for count in counts.values())
    if line.get("format") != FORMAT or not has_counts:
        raise TransferError(f"{path} {_NOT_AN_EXPORT}")
    if line.get("version") != VERSION:
        raise TransferError(
            f"{path} has format version {line.get('version')!r}, but only version {VERSION} is supported. "
            "Import it with the django_belay release that exported it."
        )
    return {**line, "counts": {"usage": 0, **line["counts"]}}  # Releases up to 2.0 had no such table.


def _get_table(path: Path, number: int, line: dict[str, Any]) -> str:
    table = line.get("table")
    if table not in TABLES or not isinstance(line.get("row"), dict):
        raise TransferError(f"{path} is corrupt: line {number:,} is not a row of a known table. {_AGAIN}")
    return str(table)


def read_rows(path: Path) -> Iterator[tuple[str, Row]]:
    """Yield ``(table, row)`` pairs from a file that has passed :func:`check`."""
    with path.open("rb") as file:
        for data in _read_lines(path, file):
            line = json.loads(data)
            if "end" in line:
                return
            if "row" in line:
                yield line["table"], line["row"]
