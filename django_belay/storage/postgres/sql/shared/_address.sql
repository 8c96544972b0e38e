-- The address of the job j, which is the unique key of its continuations.
COALESCE(CASE WHEN j.unique_mode = 'incomplete' THEN j.unique_key END, '$job:' || j.id)
