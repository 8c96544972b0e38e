"""Queue messages for jobs. :mod:`django_belay.records.messages` describes how they are stored."""

from datetime import datetime
from typing import Protocol

from django_belay.contract.job import JSON, Job, Lease, NewJob, Signal
from django_belay.records.messages import Inbox
from django_belay.storage.base.declarations import read, write
from django_belay.storage.base.jobs import Inserted
from django_belay.storage.base.steps import NewStep


class MessageStorage(Protocol):
    def put_message(
        self,
        inbox: Inbox,
        message_id: str,
        payload: JSON,
        *,
        is_keyed: bool = False,
        start: NewJob | None = None,
        wake: bool = True,
        now: datetime,
    ) -> list[Inserted] | None:
        """Queue a message after all that are visible, and return the result of inserting ``start``, if any.

        Args:
            is_keyed: Remember the message's ID. If it is already known, write nothing and return ``None``.
            start: A job to insert in the same transaction, unless its unique key is in use.
            wake: Whether to send the wake-up signal. In a caller's transaction, that would lock out the worker
                and other senders, so send it after the commit.
        """

    @write(repeatable=True)
    def find_message(self, inbox: Inbox) -> Signal | None:
        """Return the oldest message for the inbox. If there is none, delete the wake-up signal."""

    @read()
    def has_message(self, inbox: Inbox, message_id: str) -> bool:
        """Return whether a message is still unread."""

    def take_message(self, lease: Lease, name: str, step: NewStep, *, now: datetime) -> bool:
        """Delete a message and record a step in one transaction.

        Do nothing and return false if the lease is lost, the message is gone or the step is already recorded.
        """

    def return_message(self, lease: Lease, name: str, record: JSON, step: NewStep, *, now: datetime) -> None:
        """Store a taken message again and record a step, unless the lease is lost or the step is recorded."""

    @read()
    def find_last_job(self, inbox: Inbox) -> Job | None:
        """Return the inbox's unfinished job, or else the newest job that held its address as a unique key."""

    @write(repeatable=True)
    def resettle_messages(self, *, address: str | None = None, now: datetime) -> int:
        """Reconcile the unread messages of one address or of all addresses, and count the addresses affected.

        Send any wake-up signal that a sender lost by crashing. If the last job at an address succeeded, insert
        the job of the oldest message that can still start one.
        """
