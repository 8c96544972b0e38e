"""Run jobs with ``isolation="process"``, and the Celery bridge's tasks, in processes that can be killed.

Three kinds of process take part::

    worker process   executor, forkserver_client, crowded_queues
    fork server      forkserver
    job's process    job_process, job_control, memory_limit, forwarded_calls

The worker process doesn't fork by itself, because a fork would inherit the locks that its threads hold. It talks to a
job's process over a ``pipe``, whose messages name their classes, so both must run the same release.

``IsolatedRun`` is in ``engine/isolation.py``, because the runner creates it and this package imports the runner.
"""
