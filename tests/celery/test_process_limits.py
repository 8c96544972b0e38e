"""The limits at which a process that runs tasks is replaced."""

import mmap

import psutil
import pytest

from tests.celery.bridge_helpers import call, create, summary

MIB = 1024 * 1024


@pytest.fixture
def make_limits():
    celery = pytest.importorskip("celery")
    from django_belay.contrib.celery.process_limits import ProcessLimits

    def make(max_rss_bytes, max_kib):
        app = celery.Celery(set_as_current=False, fixups=[])
        app.conf.worker_max_memory_per_child = max_kib
        return ProcessLimits(app, max_rss_bytes)

    return make


@pytest.mark.merge
@pytest.mark.parametrize("case", ["--max-rss", "worker_max_memory_per_child", "before running any task"])
def test_process_is_replaced_once_it_has_grown(make_limits, caplog, case):
    near = psutil.Process().memory_info().rss + 16 * MIB
    options = {"--max-rss": (near, near), "worker_max_memory_per_child": (near * 9, near // 1024)}
    limits = make_limits(*options.get(case, (16 * MIB, None)))
    assert limits.allows_another_task(1)
    with mmap.mmap(-1, 32 * MIB) as memory:
        memory.write(bytes(32 * MIB))
        assert not limits.allows_another_task(1)
    assert case in caplog.text


def test_max_rss_replaces_a_task_process_after_its_task(project):
    tasks = """
        leaked = []

        @app.task
        def leak(size):
            leaked.append(b"x" * size)
            note(str(len(leaked)))
    """
    create(project, tasks)
    call(project, "for size in (1, 200 * 2**20, 1): leak.delay(size)")
    project.work("--preload", "--processes=1", "--concurrency=1", "--max-rss=200MB")
    assert summary(project) == [("leak", "succeeded", 1)] * 3
    assert project.notes() == ["1", "2", "1"]
