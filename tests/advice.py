"""Read the advice of ``belay_jobs show`` as a person would."""

import io
import re
import shlex
from collections.abc import Collection

from django.core.management import call_command

#: What the advice says about a failed or a frozen job that can't finish with its present code.
CODE_CHANGE = "code must change|Once you have rolled back or fixed the code"


def manage(*arguments: str) -> str:
    output = io.StringIO()
    call_command(*arguments, stdout=output, stderr=io.StringIO())
    return output.getvalue()


def read_advice(
    job_id: int, undoing_steps: Collection[str], *, is_harmless: bool = False
) -> tuple[str, list[str]]:
    """Return the first command whose condition holds, with its comments. Without one, return the explanation.

    Only a person knows which steps have undone earlier work, whether a difference is harmless, that nothing was
    deployed, and that the job should finish.
    """
    untrue = [CODE_CHANGE, "If a deployment caused", "If the job must not continue"]
    untrue += [rf"If .*\b{name}\b.* undid nothing" for name in undoing_steps]
    if not is_harmless:
        untrue.append("If the difference is harmless")
    text = manage("belay_jobs", "show", str(job_id)).partition("\nDetails:")[0]
    for comments, command in re.findall(r"((?:^  #.*\n)+)  python (?:-m \S+|\S+) (.*)", text, re.M):
        if not re.search("|".join(untrue), comments):
            return comments, shlex.split(command)
    return text, []
