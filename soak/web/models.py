"""The rows that show which transactions committed."""

from django.db import models


class Visit(models.Model):
    """The row that a request writes before its call to django_belay."""

    token = models.IntegerField(primary_key=True)

    def __str__(self) -> str:
        return str(self.token)


class Write(models.Model):
    """The effect of an atomic step. It has no unique constraint, which would hide a repeat."""

    job_id = models.BigIntegerField()
    step = models.TextField()
    attempt = models.IntegerField()

    def __str__(self) -> str:
        return self.step
