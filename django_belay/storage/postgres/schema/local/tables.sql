-- Tables specific to django_belay. Other SDKs neither read nor write them.

-- One row per worker process. claimed_at is the time of its claim loop's last iteration.
CREATE TABLE IF NOT EXISTS belay_x_nodes (
  incarnation text PRIMARY KEY,
  node text NOT NULL,
  started_at timestamptz NOT NULL,
  beat_at timestamptz NOT NULL,
  claimed_at timestamptz,
  facts jsonb NOT NULL DEFAULT '{}'
);

-- The last slot that each schedule fired. It outlives pruned jobs, so no slot fires twice.
CREATE TABLE IF NOT EXISTS belay_x_cron_slots (
  name text PRIMARY KEY,
  slot timestamptz NOT NULL,
  fired_at timestamptz NOT NULL
);

-- Jobs whose result a client is waiting for. Only these send a notification when they finish.
CREATE TABLE IF NOT EXISTS belay_x_waiters (
  job_id bigint PRIMARY KEY,
  wait_until timestamptz NOT NULL
);

-- Queue pauses for all nodes. The wire contract has no column for them in belay_queues.
CREATE TABLE IF NOT EXISTS belay_x_queues (
  name text PRIMARY KEY,
  paused boolean NOT NULL DEFAULT false,
  updated_at timestamptz NOT NULL
);

-- Queue pauses for individual nodes.
CREATE TABLE IF NOT EXISTS belay_x_queue_pauses (
  name text NOT NULL,
  node text NOT NULL,
  updated_at timestamptz NOT NULL,
  PRIMARY KEY (name, node)
);

-- Schedule options that belay_crons has no columns for.
CREATE TABLE IF NOT EXISTS belay_x_crons (
  name text PRIMARY KEY,
  timezone text,
  catch_up text
);
