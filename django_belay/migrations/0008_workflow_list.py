from django.db import migrations

from django_belay.migrations._operation import MigrateSchema


class Migration(migrations.Migration):
    atomic = False  # CREATE INDEX CONCURRENTLY
    dependencies = [("belay", "0007_serial_jobs")]
    operations = [
        MigrateSchema(index="belay_x_jobs_workflow_order_idx"),
        MigrateSchema(index="belay_x_jobs_workflow_states_idx"),
        migrations.CreateModel(
            name="WorkflowList",
            fields=[],
            options={
                "verbose_name": "workflow",
                "verbose_name_plural": "workflows",
                "proxy": True,
                "default_permissions": (),
                "indexes": [],
                "constraints": [],
            },
            bases=("belay.job",),
        ),
    ]
