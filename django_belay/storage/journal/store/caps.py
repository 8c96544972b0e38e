"""The usage and the amounts of caps. The table has the columns of ``belay_x_usage`` in PostgreSQL."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from django_belay.records.quotas import OWN_AMOUNT, CapUsage, LimitKey
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.step_limits import StepLimit

from .operations import Operations, atomic, locked
from .transaction import Transaction


class CapOperations(Operations):
    @locked
    def list_cap_usage(
        self, txn: Transaction, cap: StepLimit, period: str, *, limit: int | None = None
    ) -> list[CapUsage]:
        prefixes = tuple(usage_key(cap.name, one, "") for one in (period, OWN_AMOUNT))
        hashes = {cap.key_hash}
        if not cap.key_hash:
            hashes = {
                key.rpartition("\0")[2] for key in txn.memory.table("usage") if key.startswith(prefixes)
            }
        found = filter(None, (read_usage(txn, cap, period, key_hash) for key_hash in hashes))
        return sorted(found, key=lambda usage: (-cap.get_amount(usage), usage.key_hash))[:limit]

    @atomic("debit_rate")
    def put_cap(
        self, txn: Transaction, key: LimitKey, *, usd_micros: int | None, tokens: int | None, now: datetime
    ) -> None:
        if usd_micros is not None or tokens is not None:
            _put(txn, key, OWN_AMOUNT, usd_micros=usd_micros, tokens=tokens)
        else:
            txn.discard("usage", usage_key(key.name, OWN_AMOUNT, key.key_hash))
        _recheck_line(txn, key)

    @atomic("debit_rate")
    def erase_cap_usage(self, txn: Transaction, key: LimitKey, *, now: datetime) -> None:
        prefix, suffix = f"{key.name}\0", f"\0{key.key_hash}"
        for name in txn.memory.table("usage"):
            if name.startswith(prefix) and name.endswith(suffix):
                txn.drop("usage", name)
        _recheck_line(txn, key)


def usage_key(name: str, period: str, key_hash: str) -> str:
    return f"{name}\0{period}\0{key_hash}"


def read_usage(txn: Transaction, cap: StepLimit, period: str, key_hash: str) -> CapUsage | None:
    used, own = (txn.table_row("usage", usage_key(cap.name, one, key_hash)) for one in (period, OWN_AMOUNT))
    row = used or own
    if row is None:
        return None
    return CapUsage(
        key_hash=key_hash,
        key=row["key"],
        schema=row["schema_name"],
        usd_micros=used["usd_micros"] if used else 0,
        tokens=used["tokens"] if used else 0,
        allowed=own["usd_micros" if cap.quotas[0].unit == "usd" else "tokens"] if own else None,
    )


def get_unknown_cost(txn: Transaction, cap: StepLimit, own_amount: int | None) -> int:
    """Return what a hold without an amount counts as."""
    quota = cap.quotas[0]
    if used := txn.table_row("usage", usage_key(cap.name, quota.get_period(txn.now), cap.key_hash)):
        return int(used["max_usd_micros" if quota.unit == "usd" else "max_tokens"])
    return quota.for_key(own_amount).allowed


def charge(txn: Transaction, charges: Sequence[tuple[LimitKey, str]], usd_micros: int, tokens: int) -> None:
    for key, period in charges:
        used: Mapping[str, Any] = txn.table_row("usage", usage_key(key.name, period, key.key_hash)) or {}
        amounts = {}
        for column, amount in ("usd_micros", usd_micros), ("tokens", tokens):
            amounts[column] = used.get(column, 0) + amount
            amounts[f"max_{column}"] = max(used.get(f"max_{column}", 0), amount)
        _put(txn, key, period, **amounts)


def _put(txn: Transaction, key: LimitKey, period: str, **amounts: int | None) -> None:
    row = {**key.to_columns(), "period": period, "max_usd_micros": None, "max_tokens": None, **amounts}
    txn.put("usage", usage_key(key.name, period, key.key_hash), row)


def _recheck_line(txn: Transaction, key: LimitKey) -> None:
    name = f"{LINE_SCOPE}\0{StepLimit(name=key.name, key_hash=key.key_hash, quotas=()).identity}"
    if line := txn.table_row("signals", name):
        txn.put("signals", name, {**line, "payload": {**line["payload"], "due": txn.now_ms}})
