from django.apps import AppConfig
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        trace.set_tracer_provider(TracerProvider())
