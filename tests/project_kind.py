"""What differs between the kinds of project that ``--belay-project`` selects."""

from datetime import datetime

from django.conf import settings
from django.contrib.auth import get_user_model
from django.urls import reverse
from django.utils.timezone import make_naive

User = get_user_model()
#: The URL of the admin's index, with a trailing slash.
ADMIN = reverse("admin:index")


def project_time(value: datetime) -> datetime:
    """Return an aware time as the project's models and forms hold it."""
    return value if settings.USE_TZ else make_naive(value)
