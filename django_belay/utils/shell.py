"""Write names into the commands that Belay suggests, so that neither the shell nor ``argparse`` changes them."""

from django_belay._platform import processes


def format_option(flag: str, value: str) -> str:
    """Return an option and its value, such as ``--kind shop.send``."""
    return f"{flag}{'=' if value.startswith('-') else ' '}{processes.quote(value)}"


def format_argument(value: str) -> str:
    """Return a positional argument. No option may follow it."""
    return f"{'-- ' if value.startswith('-') else ''}{processes.quote(value)}"
