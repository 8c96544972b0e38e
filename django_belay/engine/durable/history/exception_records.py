"""Put an exception in a job's step history, encrypted if the job is, and read it back."""

from django_belay.contract.job import JSON
from django_belay.engine.durable.history.stored_exceptions import decode_exception, encode_exception
from django_belay.engine.run import Run, has_secrets
from django_belay.engine.services import Services
from django_belay.records.encrypted_errors import protect_exception, read_exception


def store_exception(error: Exception, run: Run, services: Services) -> dict[str, JSON]:
    is_secret = has_secrets(run.job, run.definition)
    return protect_exception(encode_exception(error), services.options.encryption_keys, is_secret=is_secret)


def restore_exception(stored: dict[str, JSON], services: Services) -> Exception:
    return decode_exception(read_exception(stored, services.options.encryption_keys))
