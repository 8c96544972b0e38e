from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("codesearch", "0002_shared_contents")]

    operations = [
        migrations.AlterField(
            model_name="indexversion",
            name="state",
            field=models.CharField(
                choices=[
                    ("building", "building"),
                    ("waiting", "waiting for approval"),
                    ("published", "published"),
                    ("discarded", "discarded"),
                    ("expired", "expired: nobody approved it"),
                    ("failed", "build failed"),
                ],
                default="building",
                max_length=20,
            ),
        ),
    ]
