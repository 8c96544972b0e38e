"""How a job's tags are stored, matched and inherited. ``engine/enqueueing/tags.py`` derives them.

A job's *tags* map each name that ``TAGS`` had when the job was stored to the digest of its value, or to ``None`` if
it has no value. A keyed digest starts with the ID of its key and a hyphen. A job is *untagged* if it lacks a name, or
has a digest of a key that is no longer configured: it may have a value that no lookup finds.

A job that inherits different values from several jobs has ``SEVERAL_TAGS`` instead of a digest, and a valueless
name for each of theirs: ``{"customer": "$several", "$part:9f2c…": null, "$part:07be…": null}``. No search finds it, but
erasing any of those values reports it. A job whose own arguments have several values needs no such names.

A job that a tagged job has merely enqueued gets its digests with ``ENQUEUER_TAG`` appended, for the names that it has no
value for. Only an erasure searches for those, and it never cancels such a job, which may be everyone's work.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypeAlias

from django_belay.contract.job import JSON
from django_belay.records.reserved import ENQUEUER_TAG, LATER_TAG, SEVERAL_TAGS, TAG_PART, TAGS_KEY

Tags: TypeAlias = dict[str, str | None]
#: For each name, the digests that stand for the value that is searched for.
TagDigests: TypeAlias = Mapping[str, Sequence[str]]

#: A lookup by several tags counts this many jobs of each, and then reads those of the rarest.
TAG_SAMPLE = 1_000


def get_tags(meta: JSON) -> Tags:
    tags = meta.get(TAGS_KEY) if isinstance(meta, dict) else None
    return tags if isinstance(tags, dict) else {}


def select_values(tags: Tags) -> dict[str, str]:
    """Return the tags that have a value."""
    return {name: digest for name, digest in tags.items() if isinstance(digest, str)}


def has_tags(tags: Tags, wanted: TagDigests) -> bool:
    """Return whether a job matches every tag of a search. ``list_jobs.sql`` repeats this."""
    return all(tags.get(name) in digests for name, digests in wanted.items())


def has_part(tags: Tags, wanted: TagDigests) -> bool:
    """Return whether a job matches every tag of a search, if each of its ``SEVERAL_TAGS`` values counts."""
    return all(
        any(
            tags.get(name) == one or (tags.get(name) == SEVERAL_TAGS and TAG_PART + one in tags)
            for one in digests
        )
        for name, digests in wanted.items()
    )


def _add_enqueuer_suffix(digest: str) -> str:
    """Return the form that a digest has in the jobs that its job enqueues."""
    return digest if digest == SEVERAL_TAGS else digest.removesuffix(ENQUEUER_TAG) + ENQUEUER_TAG


def with_enqueued(wanted: TagDigests) -> TagDigests:
    """Return a search that also finds the jobs that the matching ones have enqueued."""
    return {name: [*digests, *map(_add_enqueuer_suffix, digests)] for name, digests in wanted.items()}


def add_enqueuer_tags(tags: Tags, origin: Tags) -> Tags:
    """Return the tags of a job whose enqueuer has ``origin``. Its own values win."""
    given: Tags = {}
    for name, digest in origin.items():
        if not tags.get(name):
            key = _add_enqueuer_suffix(name) if name.startswith(TAG_PART) else name
            given[key] = digest and _add_enqueuer_suffix(digest)
    return layer_tags(tags, given)


def without_later(tags: Tags) -> Tags:
    """Return the tags that a Celery task passes on. A value from one later call may not apply to another."""
    kept = {name: one for name, one in tags.items() if not name.startswith(LATER_TAG)}
    return layer_tags({name: None if LATER_TAG + name in tags else one for name, one in kept.items()})


def merge_tags(origins: Iterable[Tags]) -> Tags:
    """Return what a job inherits if it comes from several others."""
    merged: Tags = {}
    for tags in origins:
        for name, digest in tags.items():
            known = merged.get(name)
            if known and digest and _add_enqueuer_suffix(known) == _add_enqueuer_suffix(digest):
                merged[name] = min(known, digest)
            elif known and digest:
                merged |= {TAG_PART + one: None for one in (known, digest) if one != SEVERAL_TAGS}
                merged[name] = SEVERAL_TAGS
            else:
                merged[name] = known or digest
    return merged


def layer_tags(base: Tags, *layers: Tags) -> Tags:
    """Return ``base``, overridden by each layer's values in turn. Parts are kept only if a tag has several values."""
    tags = dict(base)
    for layer in layers:
        tags |= select_values(layer) | {name: None for name in layer if name.startswith(TAG_PART)}
    if SEVERAL_TAGS in tags.values():
        return tags
    return {name: digest for name, digest in tags.items() if not name.startswith(TAG_PART)}


def is_untagged(tags: Tags, names: Collection[str], key_ids: Collection[str]) -> bool:
    """Return whether a lookup by one of the names could miss a job. ``list_jobs.sql`` repeats this."""
    for name in names:
        key_id, is_keyed, _ = str(tags.get(name)).partition("-")
        if name not in tags or (is_keyed and key_id not in key_ids):
            return True
    return False


def inherit_tags(meta: dict[str, JSON], origin: JSON) -> dict[str, JSON]:
    """Return a job's ``meta`` with the tags of the job that it comes from, whose ``meta`` is ``origin``.

    The job's own values win. If its origin is untagged, so is the job, unless it has a value for every name.
    """
    tags = layer_tags(get_tags(origin), get_tags(meta))
    if tags:
        return {**meta, TAGS_KEY: tags}
    return {key: value for key, value in meta.items() if key != TAGS_KEY} if TAGS_KEY in meta else meta
