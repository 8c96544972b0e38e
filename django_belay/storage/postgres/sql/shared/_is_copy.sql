-- Whether the unique key of j is p.prefix, s.id, a colon and any text. This is a range of belay_x_jobs_key_idx.
-- The index has the database's collation, which may ignore punctuation or compare numbers, so the range ends after the
-- next digit and the next ID. If a colon sorts before the digits, it ends before the longer IDs that start with s.id.
(j.unique_key >= p.prefix || s.id || ':'
 AND j.unique_key < least(
       greatest(p.prefix || left(s.id::text, -1) || translate(right(s.id::text, 1), '0123456789', '123456789z'),
                p.prefix || (s.id::numeric + 1)),
       CASE WHEN ':9' < '0' THEN p.prefix || s.id || '0' END)
 AND starts_with(j.unique_key, p.prefix || s.id || ':'))
