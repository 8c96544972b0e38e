"""Roll-ups in ``belay_x_rollups``. Jobs do not depend on the table, so it may not have been created yet."""

from collections.abc import Iterable, Sequence

from django_belay.exceptions import SchemaMissing, StorageError
from django_belay.storage.base.rollups import WRITER_TTL_S, Rollup, dump_cutoffs, dump_rollups, load_rollups
from django_belay.storage.postgres.session import Params, Rows, Session


class PostgresRollups:
    """A :class:`~django_belay.storage.base.rollups.RollupStore` on a PostgreSQL session."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def add(self, rollups: Iterable[Rollup], *, writer: str, batch: int, now: int) -> None:
        self._run(
            "add_rollups", {"rollups": dump_rollups(rollups), "writer": writer, "batch": batch, "now": now}
        )

    def read(
        self, periods: Sequence[tuple[int, int]], *, queue: str | None = None, kind: str | None = None
    ) -> list[Rollup]:
        resolutions, starts = [period[0] for period in periods], [period[1] for period in periods]
        params = {"resolutions": resolutions, "starts": starts, "queue": queue, "kind": kind}
        return load_rollups(self._run("read_rollups", params))

    def prune(self, *, now: int) -> int:
        params = {"cutoffs": dump_cutoffs(now), "written_before": now - WRITER_TTL_S}
        return len(self._run("prune_rollups", params))

    def _run(self, name: str, params: Params) -> Rows:
        # Check first, because a failed statement would abort the caller's transaction.
        [(is_readable,)] = self._session.run("find_rollups")
        if is_readable is None:
            raise SchemaMissing(
                "The table belay_x_rollups is missing. Run 'manage.py belay_migrate' (or 'migrate') on this "
                "database."
            )
        if not is_readable:
            raise StorageError(
                "The database user needs privileges on the tables belay_x_rollups and belay_x_rollup_writers."
            )
        return self._session.run(name, params)
