"""The advice about a job. The admin turns it into buttons, and ``belay_jobs show`` and MCP into commands."""

from collections.abc import Sequence
from typing import NamedTuple

from django_belay.models import Job


class Suggestion(NamedTuple):
    """Something to do, and the job to do it to.

    Attributes:
        name: That of an admin action, or ``open_job``, ``open_children``, ``open_workflow`` or ``review_approval``.
        condition: When to follow it, for the comment above its command. The advice's sentences say the same.
        point: The step that a fork starts from.
        force: Whether the fork needs ``force``.
        with_children: Whether the retry includes the job's failed children.
    """

    name: str
    job: Job
    condition: str = ""
    point: str | None = None
    force: bool = False
    with_children: bool = False


class Advice(NamedTuple):
    """What to do next, best first, and the sentences that say why.

    Attributes:
        is_choice: Whether only a person can know which suggestion is right, so that neither is recommended.
        needs_change: Whether the suggestions apply only after the code or the deployment has changed.
    """

    suggestions: Sequence[Suggestion] = ()
    sentences: Sequence[str] = ()
    is_choice: bool = False
    needs_change: bool = False
