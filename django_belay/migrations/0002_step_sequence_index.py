from django.db import migrations

from django_belay.migrations._operation import MigrateSchema


class Migration(migrations.Migration):
    atomic = False  # CREATE INDEX CONCURRENTLY
    dependencies = [("belay", "0001_initial")]
    operations = [MigrateSchema(index="belay_x_steps_seq_idx")]
