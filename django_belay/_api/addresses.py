"""Find the jobs that hold the caller's keys."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from django_belay import conf
from django_belay._api import reach
from django_belay.conf import tenants
from django_belay.contract.job import JSON, Job
from django_belay.contract.state import is_terminal
from django_belay.db import storage_for_client
from django_belay.engine.enqueueing.former_keys import CommonKey, Holders, KeyReader, MovedKey, list_versions
from django_belay.engine.enqueueing.identity import get_identity, list_earlier_identities, names_another
from django_belay.engine.enqueueing.keys import qualify_versions
from django_belay.engine.enqueueing.rows import collect_meta
from django_belay.exceptions import Unavailable
from django_belay.storage.base import continuations


class _ClientReader:
    """Reads keys for an enqueue. One that goes through the outbox does not wait for the answer."""

    def find_held_keys(self, keys: Sequence[str]) -> list[str]:
        return self._ask(lambda reader: reader.find_held_keys(keys))

    def list_key_holders(self, keys: Sequence[str], names: Sequence[str]) -> list[tuple[str, JSON]]:
        return self._ask(lambda reader: reader.list_key_holders(keys, names))

    def _ask[T](self, read: Callable[[KeyReader], list[T]]) -> list[T]:
        client = storage_for_client()
        if not client.outbox:
            return read(client.storage)
        with suppress(Unavailable):
            return client.outbox.call_owner(read)
        return []


KEY_READER: KeyReader = _ClientReader()


def qualify_address(address: int | str) -> int | str:
    """Return a job's ID, or the stored form of a unique key for the caller's identity, with its former keys."""
    config = conf.get()
    if not isinstance(address, str) or not (config.identity_meta or tenants.has_schemas()):
        return address
    meta = collect_meta(conf.meta_sources())
    identity = get_identity(meta, config)
    return qualify_versions(address, identity, list_earlier_identities(meta, config, identity), config)


def choose_address(address: int | str) -> int | str:
    """Return the version of a qualified address under which a job receives messages."""
    chosen: int | str = (
        Holders([address], KEY_READER).choose(address) if isinstance(address, MovedKey) else address
    )
    return chosen


def find_job(address: int | str) -> Job | None:
    """Return the job that has any version of a qualified address. Prefer an unfinished one, and then the newest."""
    storage, jobs = storage_for_client().storage, []
    versions: Sequence[int | str] = list_versions(address) if isinstance(address, str) else [address]
    for version in versions[1:] if versions[0] in versions[1:] else versions:  # See Holders.choose().
        job = continuations.find_job(storage, str(version) if isinstance(version, str) else version)
        if (
            job is not None
            and reach.allows(job)
            and not (isinstance(version, CommonKey) and names_another(job.meta, version.identity))
        ):
            jobs.append(job)
    return max(jobs, key=lambda job: (not is_terminal(job.state), job.id), default=None)
