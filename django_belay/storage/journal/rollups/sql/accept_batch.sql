-- This changes no row if the batch was already added.
INSERT INTO writers (writer, batch, written_at) VALUES (:writer, :batch, :now)
ON CONFLICT (writer) DO UPDATE SET batch = excluded.batch, written_at = excluded.written_at
 WHERE writers.batch < excluded.batch
