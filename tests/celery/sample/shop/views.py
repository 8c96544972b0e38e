"""Only the URLconf imports this module."""

from django.http import HttpResponse
from proj.celery import app


@app.task
def confirm_order():
    return "confirmed"


def checkout(request):
    return HttpResponse(confirm_order.delay().id)
