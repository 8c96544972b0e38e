-- True if a deadline cancelled the job "j" while it was being retried, and that is not dismissed. This is
-- UNRESOLVED_GAVE_UP in models.py.
(CASE WHEN j.state = 'cancelled'
       AND j.errors @? '$[last] ? (@.reason == "deadline" && @.automatic == true && !(@.dismissed == true))'
      THEN (SELECT true FROM belay_signals AS m WHERE m.scope = '$gave_up' AND m.name = j.id::text) END IS TRUE)
