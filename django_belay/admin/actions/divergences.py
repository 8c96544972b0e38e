"""The confirmation with which a person accepts a job's divergence."""

from typing import Any

from django import forms
from django.utils.translation import gettext as _

from django_belay._api import divergences
from django_belay._api.privacy import mask_exceptions
from django_belay.admin.base import has_perm
from django_belay.admin.formatting import HTML
from django_belay.admin.job_query import IdRange
from django_belay.models import Job
from django_belay.records import acceptance

from .forms import ActionParams
from .repair import ResumeForm, to_deadline


class AcceptDivergenceForm(ResumeForm):
    """A form that shows the divergence and posts its identity, so that no other is accepted unseen."""

    seen = forms.CharField(widget=forms.HiddenInput)

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        job = Job.objects.filter(pk__in=self.jobs.scan(IdRange(), 1).ids).only("state", "errors").first()
        if job is None or acceptance.find_refusal(job):
            self.refusal = _(
                "This job has no divergence that can be accepted. Its page shows how to finish it."
            )
            return
        difference = acceptance.find_divergence(job) or ""
        self.fields["seen"].initial = acceptance.name_record(difference)
        with_payloads = has_perm(self.request, "view_job_payload")
        self.warnings = [HTML.text(mask_exceptions(difference, with_payloads=with_payloads))]


def accept(job_id: int, params: ActionParams) -> object:
    return divergences.accept(
        job_id, seen=params["seen"], confirm=params["confirm"], deadline=to_deadline(params)
    )
