"""The Django application."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    name = "flyq.outbox.django"
    label = "flyq_outbox"
    verbose_name = "FlyQ outbox"
