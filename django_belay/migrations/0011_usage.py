from django.db import migrations

from django_belay.migrations._operation import MigrateSchema


class Migration(migrations.Migration):
    atomic = False  # The operation also builds any missing index, concurrently.
    dependencies = [("belay", "0010_tags_deadlines_retention")]
    operations = [MigrateSchema(table="belay_x_usage")]
