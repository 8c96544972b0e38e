from django.db import migrations

from django_belay.migrations._operation import MigrateSchema


class Migration(migrations.Migration):
    atomic = False  # CREATE INDEX CONCURRENTLY
    dependencies = [("belay", "0004_rollups")]
    operations = [
        MigrateSchema(index="belay_x_jobs_unresolved_idx"),
        migrations.AlterModelOptions(
            name="job",
            options={
                "default_permissions": ("view",),
                "managed": False,
                "ordering": ["-id"],
                "permissions": [
                    ("view_job_payload", "Can view inputs, results and step values of jobs"),
                    ("retry_job", "Can retry jobs"),
                    ("cancel_job", "Can cancel jobs"),
                    ("signal_job", "Can send signals to jobs"),
                    ("steer_job", "Can steer jobs"),
                    ("reschedule_job", "Can reschedule jobs"),
                    ("move_job", "Can move jobs to another queue or priority"),
                    ("freeze_job", "Can freeze and unfreeze jobs"),
                    ("replay_job", "Can replay jobs"),
                    ("erase_payload", "Can erase payloads of jobs"),
                    ("dismiss_job", "Can dismiss failed jobs"),
                    ("enqueue_job", "Can run jobs by hand"),
                ],
                "verbose_name": "job",
                "verbose_name_plural": "jobs",
            },
        ),
    ]
