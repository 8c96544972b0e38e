"""The selection and progress of an action, which its pages carry in a signed token."""

import secrets
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from functools import partial
from itertools import accumulate, pairwise
from typing import Final

from django.contrib.sessions.backends import signed_cookies
from django.contrib.sessions.backends.base import SessionBase, UpdateError
from django.core import signing
from django.utils.crypto import salted_hmac

from django_belay._api.timezones import to_utc
from django_belay.contract.state import TERMINAL
from django_belay.models import Job
from django_belay.records.tags import TagDigests

from .forms import ActionParams
from .skips import SkippedJobs

#: Where a user's session has the progress of their latest runs, and how many of them it keeps.
SESSION_KEY: Final = "django_belay.runs"
MAX_SAVED: Final = 5


@dataclass(slots=True, kw_only=True)
class ActionRun:
    """The job selection and progress of a running action.

    Attributes:
        key: Identifies one confirmation page and, once that is submitted, the form data.
        ids: The individually selected jobs, or ``None`` for all jobs that match ``query``.
        query: The changelist query string, or ``None`` if the action was started elsewhere.
        groups: The selected failure groups, if any. ``query`` is then that of the failures page.
        tags: The digests of the tags that ``query`` searches for.
        back: The URL of the page from which the action was started.
        filters: The changelist query string that a job's page preserves.
        pinned_ids: The jobs that the confirmation page counted, if there were few. ``query`` may match others later.
        max_id: The highest job ID when the action was requested. Newer jobs are excluded.
        requested_at: When the action was requested, in ISO 8601 format.
        total: The number of jobs to process.
        has_more: Whether ``total`` is only a lower bound.
        accepted: The codes of the risks that the confirmation page showed.
        required: The form's optional fields without which the action would change no job.
        params: The cleaned form data, or ``None`` until the action is confirmed.
        created: The ID of the job that the action created.
        cursor: The ID up to which all jobs have been processed.
        ahead: Processed IDs above ``cursor``. These arise because a workflow's jobs are processed together.
        processed: The number of jobs processed.
        done: The number of jobs changed, including descendants.
        requested: The number of running jobs whose cancellation was requested.
        skipped: The skipped jobs, grouped by reason.
    """

    action: str
    key: str = field(default_factory=partial(secrets.token_hex, 8))
    ids: list[int] | None = None
    query: str | None = None
    groups: list[str] = field(default_factory=list)
    tags: TagDigests | None = None
    back: str = ""
    filters: str = ""
    pinned_ids: list[int] | None = None
    max_id: int = 0
    requested_at: str = ""
    total: int = 0
    has_more: bool = False
    accepted: list[str] = field(default_factory=list)
    required: list[str] = field(default_factory=list)
    params: ActionParams | None = None
    created: int | None = None
    cursor: int = 0
    ahead: list[int] = field(default_factory=list)
    processed: int = 0
    done: int = 0
    requested: int = 0
    skipped: list[SkippedJobs] = field(default_factory=list)

    @property
    def is_group(self) -> bool:
        """Whether the jobs were selected in a list, rather than on a job's own page."""
        return self.query is not None or self.ids is None or len(self.ids) > 1

    def to_token(self, user_id: object) -> str:
        """Serialize the run as a signed token that is valid only for this user."""
        data = asdict(self)
        # The IDs are mostly consecutive, so their differences compress well.
        for name in ("ahead", "pinned_ids"):
            data[name] = data[name] and [after - before for before, after in pairwise([0, *data[name]])]
        return signing.dumps(data, salt=_salt(user_id), compress=True)

    @classmethod
    def from_token(cls, text: str, user_id: object) -> ActionRun:
        """Load a run from a signed token.

        Raises:
            BadSignature: The token is invalid, belongs to another user or was created by another version.
        """
        data = signing.loads(text, salt=_salt(user_id))
        if data.keys() != cls.__dataclass_fields__.keys():
            raise signing.BadSignature("The token was created by another version of django_belay.")
        for name in ("ahead", "pinned_ids"):
            data[name] = data[name] and list(accumulate(data[name]))
        return cls(**{**data, "skipped": [SkippedJobs(**entry) for entry in data["skipped"]]})

    def start(self, params: ActionParams) -> None:
        """Record the form data. The same page with other data is another run."""
        self.params = params
        self.key = salted_hmac(self.key, repr(params), algorithm="sha256").hexdigest()[:16]

    def save(self, session: SessionBase, user_id: object) -> None:
        """Keep the progress in case the response is lost. The form data may have a payload, so it is left out."""
        if isinstance(session, signed_cookies.SessionStore):  # The cookie would be lost with the response.
            return
        saved = {key: token for key, token in session.get(SESSION_KEY, {}).items() if key != self.key}
        saved[self.key] = replace(self, params=None, pinned_ids=None).to_token(user_id)
        session[SESSION_KEY] = dict(list(saved.items())[-MAX_SAVED:])
        with suppress(UpdateError):  # The user has logged out.
            session.save()
        session.modified = False

    def catch_up(self, session: SessionBase, user_id: object) -> ActionRun:
        """Return the run with its saved progress, if a response that had it was lost."""
        with suppress(signing.BadSignature):
            saved = self.from_token(session.get(SESSION_KEY, {}).get(self.key, ""), user_id)
            if saved.processed > self.processed:
                return replace(saved, params=self.params, pinned_ids=self.pinned_ids)
        return self

    def includes(self, job: Job) -> bool:
        """Return whether the job was selected by ID, or already matched when the action was requested."""
        if self.ids is not None:
            return True
        requested_at, finished_at = to_utc(datetime.fromisoformat(self.requested_at)), to_utc(job.finished_at)
        # Comparing IDs is not enough, because transactions can commit out of ID order.
        return to_utc(job.inserted_at) <= requested_at and not (
            job.state in TERMINAL and finished_at is not None and finished_at > requested_at
        )


def _salt(user_id: object) -> str:
    return f"django_belay.admin.actions.progress:{user_id}"
