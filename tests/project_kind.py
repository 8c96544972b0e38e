"""What differs between the kinds of project that ``--belay-project`` selects."""

from django.contrib.auth import get_user_model
from django.urls import reverse

User = get_user_model()
#: The URL of the admin's index, with a trailing slash.
ADMIN = reverse("admin:index")
