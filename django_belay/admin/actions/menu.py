"""The changelist's action menu, which Django's system checks read without any page being loaded."""

from typing import Final

from django.utils.translation import gettext_lazy as _

#: The label of each action that applies to any number of jobs, in menu order.
MENU: Final = {
    "retry": _("Retry"),
    "dismiss": _("Dismiss"),
    "run_now": _("Run now"),
    "cancel": _("Cancel"),
    "cancel_tree": _("Cancel with descendants"),
    "signal": _("Send signal"),
    "clear_signal": _("Clear signal"),
    "steer": _("Steer"),
    "move": _("Move"),
    "freeze": _("Freeze"),
    "unfreeze": _("Unfreeze"),
    "replay": _("Replay"),
    "erase": _("Erase payload"),
}
