"""Workers and clients behind PgBouncer in transaction mode (field lessons 13 and 14)."""

from __future__ import annotations

import pytest

from tests.platforms.bouncer import Bouncer, keeps_track_of_statements
from tests.platforms.scenario import Scene


def test_without_a_word_about_it_in_the_settings(scene: Scene, bouncer: Bouncer) -> None:
    through = bouncer.dsn(scene.dsn)
    assert "up to date" in scene.run("django", "belay_migrate", through=through)
    workers = [scene.start_worker(through) for _ in range(2)]
    scene.put_in(3)
    assert scene.run("tests.platforms.client", through=through) == "64 of 64\n"
    scene.assert_all_is_well()
    for worker in workers:
        assert "statements are not prepared" in worker.log
        assert worker.log.count("a pooler answers in PostgreSQL's place") == 1


def test_listening_past_it(scene: Scene, bouncer: Bouncer) -> None:
    options = {"listen_dsn": scene.dsn, "prepare": False}
    worker = scene.start_worker(bouncer.dsn(scene.dsn), options=options)
    scene.put_in(2)
    with scene.connect() as connection:
        found = connection.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'belay listen'"
        )
        assert found.fetchone() == (1,)
    scene.assert_all_is_well()
    assert "a pooler answers" not in worker.log


@pytest.mark.skipif(not keeps_track_of_statements(), reason="this PgBouncer is older than 1.21")
def test_prepared_statements_that_it_keeps_track_of(scene: Scene, bouncer: Bouncer) -> None:
    for _ in range(2):
        scene.start_worker(bouncer.dsn(scene.dsn), options={"prepare": "always"})
    scene.put_in(3)
    scene.assert_all_is_well()
