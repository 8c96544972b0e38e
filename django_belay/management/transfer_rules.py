"""Keep the order of a job's keys when it moves to the other storage backend. See ``records/run_rules.py``."""

from collections.abc import Sequence

from django_belay.contract.key_order import is_in_order, sort_as_journal, sort_as_jsonb
from django_belay.records.reserved import RULES
from django_belay.records.run_rules import JSONB_KEYS, SORTED_KEYS, is_call, read_record_rules
from django_belay.storage.transfer import Row, decode_bytes


class KeyOrders:
    """Finds the imported jobs that have seen their keys in the old backend's order, but have no rule that says so."""

    def __init__(self, *, to_journal: bool) -> None:
        self._new_sort = sort_as_journal if to_journal else sort_as_jsonb
        self._rule = JSONB_KEYS if to_journal else SORTED_KEYS
        self._affected: set[int] = set()
        self._started: set[int] = set()
        self._last_steps: dict[int, Row] = {}

    def note(self, table: str, rows: Sequence[Row]) -> None:
        """Inspect some rows of an export, whose jobs come before their steps."""
        for row in rows if table == "jobs" else ():
            values = [row["input"], row["meta"]]
            if row["state"] != "succeeded" and not is_in_order(values, self._new_sort):
                self._affected.add(row["id"])
        for row in rows if table == "steps" else ():
            if row["job_id"] not in self._affected:
                continue
            if {JSONB_KEYS, SORTED_KEYS}.intersection(
                read_record_rules(row["name"], decode_bytes(row["value"]))
            ):
                self._affected.remove(row["job_id"])
            if is_call(row["name"]):
                self._started.add(row["job_id"])
            self._last_steps[row["job_id"]] = {**row, "value": "null", "usd_micros": 0, "tokens": 0}

    def list_records(self) -> list[Row]:
        """Return the steps to add after those of the export."""
        steps = (self._last_steps[job_id] for job_id in sorted(self._affected & self._started))
        return [{**step, "seq": step["seq"] + 1, "name": RULES + self._rule} for step in steps]
