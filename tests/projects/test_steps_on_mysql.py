"""On MySQL too, a step in a transaction is recorded only if its writes are committed."""

import pytest

from tests import mariadb
from tests.projects.project import Project

JOBS = """
    from django_belay import step
    from django_belay.testing import drain

    def query(sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())

    @step
    def write(sql: str):
        note(sql.split()[0])
        query(sql)

    @job(backoff=[0])
    def book(ctx):
        with transaction.atomic():
            write("INSERT INTO bookings VALUES (1), (2)")
            write("SELECT DISTINCT id + 1 FROM bookings ORDER BY 1")
            write("UPDATE bookings SET id = 3 WHERE id = 1")
            write("DELETE FROM bookings WHERE id = 2")
            if ctx.attempt == 1:
                raise ConnectionError
        ctx.sleep("pause", 0.01)
"""


@pytest.mark.parametrize("vendor", ["mysql", "unknown"])
def test_only_steps_that_may_have_written_run_again_after_a_rollback(request, tmp_path, vendor):
    with mariadb.start_mariadb(request.config) as server:
        project = Project(tmp_path, server.create_database(), "journal")
        try:
            project.create(JOBS, mariadb.INSTALL_DRIVER)
            output = project.python(f"""
                query("CREATE TABLE bookings (id integer)")
                connection.vendor = {vendor!r}
                handle = book.enqueue()
                drain(with_scheduled=True, raise_failures=False)
                print(handle.refresh().state, query("SELECT id FROM bookings"))
            """)
        finally:
            project.close()
    assert output.strip() == "succeeded [(3,)]"
    read = ["SELECT"] if vendor == "unknown" else []
    assert project.notes() == ["INSERT", "SELECT", "UPDATE", "DELETE", "INSERT", *read, "UPDATE", "DELETE"]
