-- The same tables as belay_x_rollups and belay_x_rollup_writers on PostgreSQL.
CREATE TABLE IF NOT EXISTS rollups (
  resolution INTEGER NOT NULL,
  start INTEGER NOT NULL,
  queue TEXT NOT NULL,
  kind TEXT NOT NULL,
  counts TEXT NOT NULL,
  PRIMARY KEY (resolution, start, queue, kind)
);

CREATE TABLE IF NOT EXISTS writers (
  writer TEXT PRIMARY KEY,
  batch INTEGER NOT NULL,
  written_at INTEGER NOT NULL
);
