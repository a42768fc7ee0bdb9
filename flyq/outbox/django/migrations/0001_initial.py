"""Create the outbox's tables."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Record",
            [
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("token", models.UUIDField()),
                ("topic", models.CharField(max_length=255)),
                ("key", models.BinaryField(null=True)),
                ("value", models.BinaryField(null=True)),
                ("headers", models.BinaryField()),
                ("created_at", models.DateTimeField(auto_now_add=True)),
            ],
            {"db_table": "flyq_outbox"},
        ),
        migrations.CreateModel(
            "Identity",
            [("id", models.IntegerField(primary_key=True, serialize=False)), ("token", models.UUIDField())],
            {"db_table": "flyq_outbox_identity"},
        ),
    )
