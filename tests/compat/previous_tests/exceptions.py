"""Where the previous release's tests and the new code may differ. Empty both when ``PREVIOUS_RELEASE`` changes."""

#: The tests that must fail, and why. A failure is a break unless the test asserts a wrong result or a private name.
#: A key is a test's ID. Without its parameters, it stands for every case. To list a test for only one part,
#: put the part first, as in "api-journal tests/integration/api/test_waits.py::test_timeout".
EXCEPTIONS: dict[str, str] = {
    "tests/integration/api/test_idempotency_keys.py::test_guard_ahead_of_a_failed_async_step_is_false_if_it_has_asked"
    f"[{asks}-{failure}]": (
        "It asserts a wrong result: that patched() skips a fix for a step that called current_step() but never read "
        "its key. The current version of the test reads the key."
    )
    for asks in ["(True,)", "(True, False)", "(False, True)"]
    for failure in ["error", "timeout"]
}

#: The private modules and names that the tests import, and where they are now:
#:
#:     "django_belay.engine.old": "django_belay.engine.new",
#:     "django_belay.engine.run:old_name": "django_belay.engine.outcomes:new_name",
#:     "django_belay.engine.run:removed_name": None,
#:
#: A removed name can be imported, so only the tests that use it fail. List each module of a moved package.
MOVED_NAMES: dict[str, str | None] = {
    "django_belay.engine.durable.context.async_context": "django_belay.engine.contexts.async_context",
    "django_belay.engine.durable.context.sync_context": "django_belay.engine.contexts.sync_context",
    "django_belay.engine.durable.cleanup.known_steps": "django_belay.engine.caller.known_steps",
    "django_belay.records.job_log:Line": "django_belay.records.job_log:LogLine",
    "django_belay.storage.base.marks": "django_belay.storage.base.declarations",
    "django_belay.storage.base.declarations:get_mark": "django_belay.storage.base.declarations:get_declaration",
}
