from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("belay", "0002_step_sequence_index"),
    ]

    operations = [
        migrations.CreateModel(
            name="Approval",
            fields=[],
            options={
                "verbose_name": "approval",
                "verbose_name_plural": "approvals",
                "proxy": True,
                "default_permissions": (),
                "indexes": [],
                "constraints": [],
            },
            bases=("belay.job",),
        ),
        migrations.CreateModel(
            name="Failure",
            fields=[],
            options={
                "verbose_name": "failure",
                "verbose_name_plural": "failures",
                "proxy": True,
                "default_permissions": (),
                "indexes": [],
                "constraints": [],
            },
            bases=("belay.job",),
        ),
        migrations.CreateModel(
            name="History",
            fields=[],
            options={
                "verbose_name": "history",
                "verbose_name_plural": "history",
                "proxy": True,
                "default_permissions": (),
                "indexes": [],
                "constraints": [],
            },
            bases=("belay.job",),
        ),
    ]
