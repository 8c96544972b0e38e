"""The confirmation with which a person accepts a job's divergence."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django import forms
from django.utils.translation import gettext as _

from django_belay._api import divergences
from django_belay.admin.formatting import HTML
from django_belay.models import Job
from django_belay.records import acceptance
from django_belay.storage.base import Controlled

from .forms import ActionParams
from .group_skips import ResumeForm


class AcceptDivergenceForm(ResumeForm):
    """A form that shows the divergence and posts its identity, so that no other is accepted unseen."""

    seen = forms.CharField(widget=forms.HiddenInput)

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        job = Job.objects.filter(pk__in=self.selected.ids).only("state", "errors").first()
        if job is None or acceptance.find_refusal(job):
            self.refusal = _(
                "This job has no divergence that can be accepted. Its page shows how to finish it."
            )
            return
        difference = acceptance.find_divergence(job) or ""
        self.fields["seen"].initial = acceptance.name_record(difference)
        self.warnings.insert(0, HTML.text(difference))


def accept(ids: Sequence[int], params: ActionParams) -> list[Controlled]:
    [job_id] = ids
    result = divergences.accept(job_id, seen=params["seen"])
    assert isinstance(result, Controlled)  # Actions run outside a transaction.
    return [result]
