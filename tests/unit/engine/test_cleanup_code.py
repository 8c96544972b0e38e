"""Recognizing the jobs that have cleanup code."""

import time
from contextlib import contextmanager

import pytest

from django_belay import exceptions, step
from django_belay.engine.durable.cleanup.cleanup_code import has_cleanup
from django_belay.exceptions import Cancel as Stop
from tests.unit.engine import test_cleanup_code as this_module


class Lazy:
    def __getattribute__(self, name):
        raise AssertionError(name)


@step
def work(): ...


def helper():
    work()


def log(): ...


@contextmanager
def lock():
    try:
        yield
    finally:
        helper()


class Lock:
    def __enter__(self): ...

    def __exit__(self, *args):
        work()


def yes_step_in_finally():
    try:
        work()
    finally:
        work()


async def yes_named_step_in_a_nested_function(ctx):
    async def inner():
        try:
            await ctx.wait_signal("go")
        except BaseException:
            await ctx.step("undo", log)

    await inner()


def yes_cancel_by_attribute():
    try:
        work()
    except ValueError, exceptions.Cancel:
        log()


def yes_cancel_by_alias():
    try:
        work()
    except* Stop:
        log()


def yes_list_of_compensations():
    compensations = [work]
    try:
        work()
    except BaseException:
        for undo in compensations:
            undo()


def yes_generator_context_manager():
    with this_module.lock():
        work()


def yes_class_context_manager():
    with Lock():
        work()


def no_handlers():
    raise Stop("enough")


def no_steps_in_finally(file):
    try:
        work()
    finally:
        file.close()
        log()
        time.sleep(len("a"))


def no_handler_for_interrupts():
    try:
        work()
    except Exception:
        work()


def test_objects_are_not_evaluated():
    lazy = Lazy()
    assert not has_cleanup(lambda: lazy.name)


@pytest.mark.parametrize("name", [name for name in globals() if name.startswith(("yes_", "no_"))])
def test_has_cleanup(name):
    assert has_cleanup(globals()[name]) == name.startswith("yes_")


def test_object_proxy_does_not_break_the_search():
    class Proxy:
        __module__ = property(lambda self: "elsewhere")

    proxy = Proxy()
    assert not has_cleanup(lambda: proxy)


def test_cleanup_is_found_after_the_file_has_changed(tmp_path):
    source = "def main(ctx):\n    try:\n        pass\n    finally:\n        ctx.step('undo', print)\n"
    (path := tmp_path / "jobs.py").write_text("def other():\n    pass\n" + source)
    namespace = {"__name__": "jobs"}
    exec(compile(source.replace("pass", "ctx.wait()"), path, "exec"), namespace)
    assert has_cleanup(namespace["main"])
