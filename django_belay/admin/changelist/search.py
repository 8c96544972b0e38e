"""Search for the job changelist, which adds lookups that use an index to ``queries.search``.

The text is first tried as an identifier. If no job has it, it is split into terms, and a term that is the start
or a dotted part of a kind selects that kind. If ``name`` is in ``TAGS``, ``name=value`` finds the jobs with that tag.
"""

from __future__ import annotations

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
    by_identifier = _match_identifier(text, with_payloads)
    if JobListQuerySet.all_jobs().filter_selective(by_identifier).exists():
        jobs = jobs.filter_selective(by_identifier)
        jobs.plan = replace(jobs.plan, is_by_identifier=True)
        return jobs
    words = [term for term in terms if not is_value_term(term)]
    if words != terms and not with_payloads:
        return jobs.filter_selective(Q(pk__in=()))
    if conf.get().tags:
        jobs, terms = _filter_tags(jobs, terms)
    for word in words:
        # A number is more likely to be an argument, and one word of several to be part of an error message.
        if ("." in word or len(words) == 1) and not word.isdigit() and (kinds := _match_kinds(jobs, word)):
            jobs = _filter_kinds(jobs, kinds)
            terms.remove(word)
    return filter_terms(jobs, terms, with_payloads=with_payloads)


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


def _match_identifier(text: str, with_payloads: bool) -> Q:
    """Match a unique key, workflow ID or ``#ID``. A plain number is a job ID only if it can't be an argument."""
    keys = [extension.get_unique_key(text) for extension in registry.extensions]
    if with_payloads:  # Any other key may contain an argument.
        keys.append(text)
    condition = Q(unique_key__in=keys) | Q(workflow_id=text)
    job_id = parse_digits(clean(text.removeprefix("#"))) if text[0] == "#" or not with_payloads else None
    return condition if job_id is None else condition | Q(pk=job_id)


def _match_kinds(jobs: JobListQuerySet, text: str) -> set[str]:
    """Return the kinds that start with ``text`` or have it as a dotted part."""
    return {kind for kind in _list_kinds(jobs) if kind.startswith(text) or f".{text}." in f"{kind}."}


def _filter_kinds(jobs: JobListQuerySet, kinds: set[str]) -> JobListQuerySet:
    return jobs.filter_groups(Q(kind__in=kinds), lambda group: group.kind in kinds)


def _list_kinds(jobs: JobListQuerySet) -> set[str]:
    if not jobs.is_on_postgres:
        return set(Job.objects.order_by().values_list("kind", flat=True).distinct())
    if not jobs.groups.is_complete:
        return set()
    running = Job.objects.filter(state="running").order_by().values_list("kind", flat=True).distinct()
    return jobs.groups.distinct("kind") | set(running)
