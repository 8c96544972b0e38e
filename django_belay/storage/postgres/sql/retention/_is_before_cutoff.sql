-- Whether the job j finished by the cutoff of its state and kind.
j.finished_at <= (%(befores)s::timestamptz[])[array_position(%(kinds)s::text[], j.state || ' ' || j.kind)]
