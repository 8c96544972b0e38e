from django.core import checks


@checks.register
def check_audits(**kwargs):
    import shop.audits  # noqa: F401

    return []
