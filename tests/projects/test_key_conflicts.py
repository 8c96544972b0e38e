"""A key that a job of another kind holds, in a project whose writes go through the journal's outbox."""

import pytest

JOBS = """
    from django_belay.exceptions import KeyConflict

    @job(unique=lambda order_id: f"order-{order_id}")
    def send_receipt(order_id: int): ...

    @job(unique=lambda order_id: f"order-{order_id}")
    def ship(order_id: int): ...
"""


@pytest.mark.parametrize("storage", ["journal"])
def test_conflict_is_raised_outside_a_transaction_and_stored_inside_one(project):
    project.create(JOBS)
    output = project.python("""
        from shop.jobs import *
        send_receipt.enqueue(7)
        try:
            ship.enqueue_many([{"order_id": 6}, {"order_id": 7}])
        except KeyConflict:
            print("raised")
        with transaction.atomic():
            handles = ship.enqueue(7), ship.enqueue(8)
        print(*(handle.state for handle in handles), handles[0].job.errors[0]["error"])
        print(len(client.list_jobs()), query("SELECT count(*) > 0 FROM belay_outbox") and "outbox")
    """)
    assert output.split() == ["raised", "failed", "ready", "key_conflict", "3", "outbox"]
