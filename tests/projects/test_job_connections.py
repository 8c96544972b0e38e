"""The Django connections that job code uses in a worker."""


def test_isolated_jobs_do_not_share_a_pooled_connection(project):
    project.create(
        """
        query("SELECT 1")

        @job(isolation="process", max_attempts=1)
        def backend():
            connection.ensure_connection()
            return connection.connection.info.backend_pid
        """,
        'DATABASES["default"]["OPTIONS"]["pool"] = True',
    )
    project.python("backend.enqueue_many([{}] * 3)")
    project.work()
    assert len({job["result"] for job in project.jobs()} - {None}) == 3
