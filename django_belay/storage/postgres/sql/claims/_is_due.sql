-- Whether job j can be claimed from queue w.queue (§4). The || keeps the planner from using an index for it.
j.queue || '' = w.queue
AND (j.state || '' = 'ready' AND j.ready_at IS NULL
     OR j.state || '' IN ('ready', 'awaiting') AND j.ready_at <= (SELECT %(now)s::timestamptz))
