from django.db import migrations

from django_belay.migrations._operation import MigrateSchema


class Migration(migrations.Migration):
    atomic = False  # The operation also builds any missing index, concurrently.
    dependencies = [("belay", "0003_admin_pages")]
    operations = [MigrateSchema(table="belay_x_rollups")]
