"""Jobs and clients that run inside each system's own environment.

Every driver has ``fill(name, count)``, which enqueues a backlog of the named job. Drivers that take part in
the enqueue and latency scenarios also have ``enqueue(seconds)`` and ``send(count)``, and those that run long
jobs have ``long_jobs(name, counts)``.
"""
