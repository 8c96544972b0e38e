"""Jobs and clients that run inside each system's own environment.

Every driver has ``fill(name, count)``, which enqueues a backlog of the named job. Drivers that take part in
the enqueue and latency scenarios also have ``enqueue(seconds)`` and ``send(count)``, and those in the calls
scenario have ``time_calls(jobs, count)``. Those in the bridge scenario have ``time_sends(seconds)``.
``soak.bench.counts`` and ``soak.bench.cpu`` call the ``repeat_`` functions, which run until they are killed.
"""
