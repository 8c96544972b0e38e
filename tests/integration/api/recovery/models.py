"""The rows that ``edits`` changes. Only the processes that compare releases install this app."""

from uuid import uuid4

from django.db import models


class BaseOrder(models.Model):
    status = models.CharField(max_length=20, default="new")
    amount = models.IntegerField(default=0)
    number = models.IntegerField(db_default=4711)
    updated = models.DateTimeField(auto_now=True)

    class Meta:
        abstract = True


class Order(BaseOrder):
    pass


class UUIDOrder(BaseOrder):
    id = models.UUIDField(primary_key=True, default=uuid4)


MODELS = [Order, UUIDOrder]
