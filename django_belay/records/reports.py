"""The divergences and warnings that are shown on a job's page.

They are stored in signals, so that they never affect a replay. Each is a string, in which only a
prefix marks a warning.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from django_belay.contract.job import JSON

#: The most reports that are kept for one job.
MAX_REPORTS: Final = 10
_WARNING: Final = "Warning: "


class Report(NamedTuple):
    """A divergence from a job's step history, or a warning about a job that has followed its history."""

    is_warning: bool
    text: str

    @classmethod
    def decode(cls, stored: str) -> Report:
        return cls(is_warning=stored.startswith(_WARNING), text=stored.removeprefix(_WARNING))

    def encode(self) -> str:
        return _WARNING + self.text if self.is_warning else self.text


def decode_reports(payload: JSON) -> list[Report]:
    """Return the reports in a signal, oldest first. An erased one has none."""
    return [Report.decode(str(stored)) for stored in payload] if isinstance(payload, list) else []


def encode_reports(reports: Iterable[Report]) -> list[str]:
    return [report.encode() for report in reports]
