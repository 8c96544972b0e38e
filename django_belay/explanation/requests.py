"""Read approval requests from the step history."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from django.db.models import Case, Exists, F, OuterRef, Q, QuerySet, TextField, Value, When
from django.db.models.functions import Concat, Length, Substr
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay.contract.encryption import remember_keys
from django_belay.models import Step
from django_belay.records.encrypted_data import reveal_step
from django_belay.records.reserved import ANSWER, AWAIT, FAILED, MESSAGE_SIGNAL, REQUEST, SLEEP, SPAWN
from django_belay.records.step_history import unwrap

from .values import MAX_INTERNAL_BYTES, decode

#: Maximum characters of a prompt that stands for its request in a sentence.
MAX_PROMPT: Final = 120


def unanswered_requests() -> QuerySet[Any]:
    """Return the records of approval requests without an outcome, with each request's ID as ``call``.

    This reads only step names. ``approvals.pending()`` also omits requests that have timed out or whose
    enclosing step has finished.
    """
    names = Q()
    for prefix in (ANSWER, FAILED):
        names |= Q(name=Concat(Value(prefix), OuterRef("call"), output_field=TextField()))
    requests: QuerySet[Any] = (
        Step.objects.filter(name__startswith=REQUEST)
        .annotate(call=Substr("name", len(REQUEST) + 1, output_field=TextField()))
        .filter(~Exists(Step.objects.filter(names, job_id=OuterRef("job_id"))))
        .order_by()
    )
    return requests


def find_prompts(records: Iterable[tuple[str, bytes | None]]) -> dict[str, str]:
    """Return the prompts among the names and values of steps, by request ID. Erased requests have none."""
    prompts, keys = {}, remember_keys(conf.get().encryption_keys)
    for name, value in records:
        match unwrap(decode(reveal_step(name, value, keys))) if name.startswith(REQUEST) else None:
            case {"prompt": str(prompt)} if prompt.strip():
                prompts[name.removeprefix(REQUEST)] = prompt
    return prompts


def read_requests(
    names: Mapping[int, Collection[str]], using: str, *, with_prompts: bool
) -> dict[int, dict[str, str]]:
    """Find the approval requests among some names of each job. Return their prompts by job ID and request ID.

    A prompt is empty if it is erased, too large or not wanted.
    """
    found: dict[int, dict[str, str]] = {job_id: {} for job_id in names}
    records = {REQUEST + name for own in names.values() for name in own}
    steps = Step.objects.using(using).filter(job_id__in=list(names), name__in=records).order_by()
    content = Case(When(size__lte=MAX_INTERNAL_BYTES, then=F("value")))
    for job_id, record, value in steps.alias(size=Length("value")).values_list("job_id", "name", content):
        name = record.removeprefix(REQUEST)
        if name in names[job_id]:
            found[job_id][name] = find_prompts([(record, value)]).get(name, "") if with_prompts else ""
    return found


def quote_prompt(prompt: str, limit: int = MAX_PROMPT) -> str:
    """Return the start of a prompt on one line, in quotation marks."""
    line = " ".join(prompt.split())
    return _("“%(prompt)s”") % {"prompt": line if len(line) <= limit else f"{line[: limit - 1]}…"}


def label_point(name: str) -> str:
    """Return a step's name, or the words in which the timeline shows a wait, a sleep or a spawn, in quotation marks."""
    if name.startswith(AWAIT):
        signal, _colon, number = name.removeprefix(AWAIT).rpartition(":")
        text = (
            _("Wait for a message")
            if signal == MESSAGE_SIGNAL
            else _("Wait for signal {name}").format(name=signal)
        )
        return quote_prompt(text if number == "1" else f"{text} #{number}")
    for prefix, text in (SLEEP, _("Sleep {name}")), (SPAWN, _("Spawn {name}")):
        if name.startswith(prefix):
            return quote_prompt(text.format(name=name.removeprefix(prefix)))
    return name


def label_step(name: str, prompts: Mapping[str, str]) -> str:
    """Return a step's name, followed by its prompt if it is an approval request."""
    return f"{name} {quote_prompt(prompts[name])}" if name in prompts else name
