-- list_jobs · contract §10 · belay_jobs primary key, belay_jobs_workflow_idx, belay_jobs_parent_idx,
-- belay_x_jobs_failed_idx, the index of a tag
-- unprepared
-- The planner removes conditions whose parameter is NULL, so each combination of filters gets its own plan.
-- "digests" has one element. As an array, it keeps the tag in the order, which the primary key can't provide.
SELECT {job}
  FROM belay_jobs AS j
 WHERE (%(ids)s::bigint[] IS NULL OR j.id = ANY (%(ids)s::bigint[]))
   AND (%(states)s::text[] IS NULL OR j.state = ANY (%(states)s::text[]))
   AND (%(queue)s::text IS NULL OR j.queue = %(queue)s::text)
   AND (%(kind)s::text IS NULL OR j.kind = %(kind)s::text)
   AND (%(workflow_id)s::text IS NULL OR j.workflow_id = %(workflow_id)s::text)
   AND (%(parent_id)s::bigint IS NULL OR j.parent_id = %(parent_id)s::bigint)
   AND (%(schema)s::text IS NULL OR j.meta ->> '$schema' = %(schema)s::text)
   AND (%(since)s::timestamptz IS NULL OR j.inserted_at >= %(since)s::timestamptz)
   AND (%(before_id)s::bigint IS NULL OR j.id < %(before_id)s::bigint)
   AND (%(tag)s::text IS NULL OR {tag} = ANY (%(digests)s::text[]))
   AND (%(tag_digests)s::jsonb IS NULL OR NOT EXISTS (
         SELECT FROM jsonb_each(%(tag_digests)s::jsonb) AS t (name, digests)
          WHERE (t.digests ? (j.meta -> '$tags' ->> t.name)) IS NOT TRUE))
   AND (%(lacks_tags)s::text[] IS NULL
        OR (((j.meta -> '$tags' ?& %(lacks_tags)s::text[]) IS NOT TRUE OR EXISTS (
              SELECT FROM unnest(%(lacks_tags)s::text[]) AS t (name)
               WHERE strpos(j.meta -> '$tags' ->> t.name, '-') > 0
                 AND (split_part(j.meta -> '$tags' ->> t.name, '-', 1) = ANY (%(tag_key_ids)s::text[])) IS NOT TRUE))
            AND j.input <> '{"$erased": true}'))
 ORDER BY {tag} DESC, j.id DESC
 LIMIT %(limit)s::bigint
