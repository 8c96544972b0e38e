"""The paths under which earlier releases stored the exception classes that have since moved."""

#: In a job's errors.
STORED_CLASS_PATHS = {
    "django_belay.parsing.ParseError": "django_belay.contract.parsing.words.ParseError",
    "django_belay.tasks_backend._run.UnstorableResult": "django_belay._tasks_run.UnstorableResult",
    "django_belay.storage.journal.rpc.frames.TooMuch": "django_belay.storage.journal.serving.frames.TooMuch",
}
#: In a step history.
STEP_CLASS_PATHS = {"django_belay.parsing:ParseError": "django_belay.contract.parsing:ParseError"}
