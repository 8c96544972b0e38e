-- _takes_signals · belay_jobs primary key
-- Whether the target job exists and has not continued. Keep the result in sync with records/messages.py.
EXISTS (SELECT FROM belay_jobs AS j
         WHERE j.id = %(job_id)s::bigint
           AND (j.state = 'succeeded' AND j.result = convert_to('{"$continued":true}', 'UTF8')) IS NOT TRUE)
