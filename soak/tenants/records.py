"""The scenario's options and logs, which its processes share. All times are Unix times."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

#: The second release's limit is this many times the first's.
RAISE_FACTOR = 2


@dataclass(frozen=True, kw_only=True)
class Options:
    """The command's options. Tenants are numbered from 0, and the first ``tenants`` of them are the busy ones."""

    tenants: int = 20
    slots: int = 8
    rate: int = 20
    period: int = 1
    per_key: bool = False
    unlimited: bool = False
    importers: str = "both"
    phase: float = 40
    outage: float = 120
    lease: float = 30

    def get_key(self, tenant: int) -> int | None:
        """Return the quota that a tenant's requests count toward."""
        return tenant if self.per_key else None


@dataclass(frozen=True)
class Request:
    """A request, at the time that it reached the API, with the time that its answer took and the tokens billed."""

    at: float
    tenant: int
    page: int
    status: int
    is_last: bool = False
    seconds: float = 0.02
    tokens: int = 0


@dataclass(frozen=True)
class Run:
    """A call of a job's function, with the due time and the number of errors in its row."""

    at: float
    job_id: int
    ready_at: float = 0
    errors: int = 0


def append(directory: Path, entry: Request | Run) -> None:
    with _get_path(directory, type(entry)).open("ab", buffering=0) as file:
        file.write(json.dumps(asdict(entry)).encode() + b"\n")


def read[Entry: (Request, Run)](directory: Path, entry_type: type[Entry]) -> list[Entry]:
    """Return the complete entries of a log in order of time."""
    path = _get_path(directory, entry_type)
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return sorted((entry_type(**json.loads(line)) for line in lines), key=lambda entry: entry.at)


def _get_path(directory: Path, entry_type: type) -> Path:
    return directory / f"{entry_type.__name__.lower()}s.jsonl"
