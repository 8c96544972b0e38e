"""Helpers that ``test_approvals.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any

from django import forms

from django_belay import approvals, job
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain


class RefundForm(forms.Form):
    amount = forms.DecimalField(max_value=500)
    comment = forms.CharField(label="Note to the customer", required=False)


@job(kind="inbox.refund", max_attempts=1)
def refund(order_id: int) -> list[Any]:
    decision = approvals.request(f"Refund <b>order</b> {order_id}?", timeout=3600, form=RefundForm)
    return [decision.approved, decision.by, decision.comment, {k: str(v) for k, v in decision.data.items()}]


def start(*order_ids: int) -> list[int]:
    ids = [refund.enqueue(order_id).id for order_id in order_ids]
    drain()
    wait_for_index()
    return ids
