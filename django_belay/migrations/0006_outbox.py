from django.db import migrations


class Migration(migrations.Migration):
    """Makes an upgraded project run ``migrate``, which creates the journal's outbox on ``pre_migrate``."""

    dependencies = [("belay", "0005_unresolved_failures")]
