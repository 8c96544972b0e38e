"""The usage and the amounts of caps, in ``belay_x_usage``."""

from datetime import datetime

from django_belay.records.quotas import CapUsage, LimitKey
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import LineState
from django_belay.storage.postgres.rows import from_row
from django_belay.storage.postgres.step_lines import StepLineMixin


class CapMixin(StepLineMixin):
    def list_cap_usage(self, cap: StepLimit, period: str, *, limit: int | None = None) -> list[CapUsage]:
        params = {"name": cap.name, "period": period, "is_usd": cap.quotas[0].unit == "usd", "limit": limit}
        params |= {"first_hash": cap.key_hash, "last_hash": cap.key_hash or "~"}
        return [from_row(CapUsage, row) for row in self.session.run("list_cap_usage", params)]

    def put_cap(self, key: LimitKey, *, usd_micros: int | None, tokens: int | None, now: datetime) -> None:
        name = "restore_cap" if usd_micros is None and tokens is None else "put_cap"
        self.session.run(name, {**key.to_columns(), "usd_micros": usd_micros, "tokens": tokens})
        self._recheck_line(key, now)

    def erase_cap_usage(self, key: LimitKey, *, now: datetime) -> None:
        self.session.run("erase_cap_usage", key.to_columns())
        self._recheck_line(key, now)

    def _recheck_line(self, key: LimitKey, now: datetime) -> None:
        """Wait for the commit, because the caller's transaction must not hold the line's lock."""
        line = StepLimit(name=key.name, key_hash=key.key_hash, quotas=()).identity

        def make_due() -> None:
            for (state,) in self.session.run("read_step_line", {"line_scope": LINE_SCOPE, "line": line}):
                self.make_step_line_due(LineState(**state).get_limit({}), now=now)

        self.session.after_commit(make_due)
