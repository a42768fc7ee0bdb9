"""The outbox's tables, with the same columns as in `flyq.outbox.sqlalchemy`."""

from django.db import models


class Record(models.Model):
    id = models.BigAutoField(primary_key=True)
    token = models.UUIDField()
    topic = models.CharField(max_length=255)
    key = models.BinaryField(null=True)
    value = models.BinaryField(null=True)
    headers = models.BinaryField()
    created_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        db_table = "flyq_outbox"


class Identity(models.Model):
    id = models.IntegerField(primary_key=True)
    token = models.UUIDField()

    class Meta:
        db_table = "flyq_outbox_identity"
