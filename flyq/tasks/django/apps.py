"""The Django application."""

from django.apps import AppConfig


class TasksConfig(AppConfig):
    name = "flyq.tasks.django"
    label = "flyq_tasks"
    verbose_name = "FlyQ tasks"
