"""Search for the job changelist, which adds lookups that use an index to ``queries.search``.

The text is first tried as an identifier. If no job has it, it is split into terms. If ``name`` is in ``TAGS``,
``name=value`` finds the jobs with that tag.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import reduce
from operator import and_, or_

from django.db.models import Q

from django_belay import conf
from django_belay._api.tags import lacks_tenant, list_tenant_names, resolve_tags
from django_belay.admin.job_query import JobListQuerySet
from django_belay.admin.urls import parse_digits
from django_belay.models import Job
from django_belay.parsing import ParseError, clean
from django_belay.parsing.search import Term, read_terms
from django_belay.queries.hidden_arguments import HiddenArguments
from django_belay.queries.search import filter_terms, is_value_term, match_values, parse_terms
from django_belay.queries.tags import match_tags
from django_belay.records.reserved import TAGS_KEY
from django_belay.registry import registry


def search(jobs: JobListQuerySet, text: str, *, with_payloads: bool) -> JobListQuerySet:
    """Filter ``jobs`` by the search text. Inputs and errors match only if ``with_payloads``."""
    text = clean(text.strip())
    if not text:
        return jobs
    try:
        terms = parse_terms(text)
    except ParseError:
        return jobs.filter_selective(Q(pk__in=()))
    hidden = find_hidden(jobs) if with_payloads else None
    by_identifier = _match_identifier(text, hidden)
    if JobListQuerySet.all_jobs().filter_selective(by_identifier).exists():
        jobs = jobs.filter_selective(by_identifier)
        jobs.plan = replace(jobs.plan, is_by_identifier=True)
        return jobs
    if any(map(is_value_term, terms)) and not with_payloads:
        return jobs.filter_selective(Q(pk__in=()))
    if conf.get().tags:
        jobs, terms = _filter_tags(jobs, terms)
    return filter_terms(jobs, terms, with_payloads=with_payloads, hidden=hidden)


def find_hidden(jobs: JobListQuerySet) -> HiddenArguments:
    return HiddenArguments(jobs, _list_kinds(jobs) if registry.adopt_task else ())


def iter_named_kinds(jobs: JobListQuerySet, text: str) -> Iterator[tuple[str, str]]:
    """Yield each kind that starts with a word of the search or has it as a dotted part, and the rest of the search.

    The search reads only recent jobs, but an index finds those of a kind at any age.
    """
    try:
        terms = parse_terms(text)
    except ParseError:
        return
    words = [term for term in terms if not is_value_term(term) and not term.isdigit()]
    for kind in sorted(_list_kinds(jobs)) if words else ():
        if named := [word for word in words if kind.startswith(word) or f".{word}." in f"{kind}."]:
            yield kind, " ".join(term for term in terms if term not in named)


def _filter_tags(jobs: JobListQuerySet, terms: list[str]) -> tuple[JobListQuerySet, list[str]]:
    """Apply the terms that name a tag or its tenant, and return the others.

    ``$tags.name=digest`` is the link on a job's page, which doesn't know the value of an inherited tag.
    """
    names, found = conf.get().tags, dict[str, tuple[str, Term]]()
    for typed in filter(is_value_term, terms):
        term = read_terms([typed])[0]
        if term.name in (*names, *list_tenant_names()):
            found.setdefault(term.name, (typed, term))
        elif term.name.startswith(f"{TAGS_KEY}.") and (name := term.name.partition(".")[2]) in names:
            return jobs.filter_tags({name: _list_texts(term)}), [one for one in terms if one != typed]
    if found.keys().isdisjoint(names):
        return jobs, terms
    values = {name: _list_texts(term)[0] for name, (_, term) in found.items()}
    tags: dict[str, list[str]] = {name: [] for name in resolve_tags(values)}
    for name, digests in tags.items():
        for text in _list_texts(found[name][1]):
            digests += resolve_tags(values | {name: text})[name]
    applied = {typed for typed, _ in found.values()}
    others = [one for one in terms if one not in applied]
    if not lacks_tenant(values):
        return jobs.filter_tags(tags), others
    # Each tenant has its own digest, so only a scan of the arguments finds the value in all of them.
    in_payloads = reduce(and_, (reduce(or_, match_values(term)) for _, term in found.values()))
    jobs = jobs.filter(match_tags(tags) | in_payloads)
    jobs.plan = replace(jobs.plan, tags=tags)
    return jobs, others


def _list_texts(term: Term) -> list[str]:
    return list(dict.fromkeys(value for value in term.values if isinstance(value, str)))


def _match_identifier(text: str, hidden: HiddenArguments | None) -> Q:
    """Match a unique key, workflow ID or ``#ID``. A plain number is a job ID only if it can't be an argument.

    ``hidden`` is ``None`` if no payload may be searched.
    """
    keys = [extension.get_unique_key(text) for extension in registry.extensions]
    condition = Q(unique_key__in=keys) | Q(workflow_id=text)
    if hidden is not None:  # Any other key may contain an argument.
        condition |= Q(unique_key=text) & ~hidden.match_jobs()
    job_id = parse_digits(clean(text.removeprefix("#"))) if text[0] == "#" or hidden is None else None
    return condition if job_id is None else condition | Q(pk=job_id)


def _list_kinds(jobs: JobListQuerySet) -> set[str]:
    if not jobs.is_on_postgres:
        return set(Job.objects.order_by().values_list("kind", flat=True).distinct())
    if not jobs.groups.is_complete:
        return set()
    running = Job.objects.filter(state="running").order_by().values_list("kind", flat=True).distinct()
    return jobs.groups.distinct("kind") | set(running)
