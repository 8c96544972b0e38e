from django.db import migrations

from django_belay.migrations._operation import MigrateSchema


class Migration(migrations.Migration):
    atomic = False  # CREATE INDEX CONCURRENTLY
    dependencies = [("belay", "0006_outbox")]
    operations = [
        MigrateSchema(index="belay_x_jobs_line_idx"),
        MigrateSchema(index="belay_x_jobs_line_aborted_idx"),
    ]
