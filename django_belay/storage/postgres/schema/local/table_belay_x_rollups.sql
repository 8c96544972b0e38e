-- The counters behind the admin's history page. resolution is in seconds, and start is a Unix time. An empty
-- queue or kind marks a total. counts is json because jsonb would be twice as large.
CREATE TABLE IF NOT EXISTS belay_x_rollups (
  resolution integer NOT NULL,
  start bigint NOT NULL,
  queue text COLLATE "C" NOT NULL,
  kind text COLLATE "C" NOT NULL,
  counts json NOT NULL,
  PRIMARY KEY (resolution, start, queue, kind)
);

-- The last batch that each process added, so that a repeated write is not counted twice.
CREATE TABLE IF NOT EXISTS belay_x_rollup_writers (
  writer text PRIMARY KEY,
  batch bigint NOT NULL,
  written_at bigint NOT NULL
);
