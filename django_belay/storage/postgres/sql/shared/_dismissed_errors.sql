-- The errors of the job "j" with the last one marked, as mark_dismissed() in contract/error_entry.py returns them.
(SELECT (e.entries - -1) || jsonb_build_array(
          CASE WHEN e.entries = '[]' THEN '{}'
               WHEN jsonb_typeof(e.entries -> -1) = 'object' THEN e.entries -> -1
               ELSE jsonb_build_object('error', e.entries -> -1) END || '{"dismissed": true}')
   FROM (SELECT '[]'::jsonb || j.errors OFFSET 0) AS e (entries))
