"""The wrong results of the previous release that the new code corrects.

While a correction is active, the programs work around its fault. A difference is accepted only if the new code does
exactly what the previous release does with that help, so an entry cannot excuse anything else. After a release,
remove the entries and their workarounds.
"""

INSTANCES, ATTEMPT, FORMATTER = "instances", "attempt", "formatter"

CORRECTIONS = {
    # The job sets the fields again after each step, except for a status that the webhook has written since.
    INSTANCES: "A replay took the values of the job's own later steps for newer data, and lost those of earlier steps.",
    # The step reads its name and attempt from the engine, without current_step().
    ATTEMPT: "current_step() recorded the key even if nobody read it, so patched() skipped a fix.",
    # The project's handler has no formatter.
    FORMATTER: "A job's log lost its text and traceback if a formatter returned bytes or a dictionary.",
}


def is_added_warning(text, errors):
    """Return whether a warning reports a value that the previous release kept silently. It has no workaround.

    Such a warning is accepted only if the job has also lost a worker or left its step history.
    """
    causes = {entry.get("type", entry.get("error")) for entry in errors}
    return "a replay kept another value" in text and not causes.isdisjoint(
        ["lease_expired", "django_belay.exceptions.StepMismatch"]
    )


#: The corrections whose workarounds this process applies.
active = set()
