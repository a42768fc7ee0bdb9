"""Saves an order and its record in one database transaction. The web server never connects to a broker."""

import json

from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from flyq import codecs
from flyq.outbox.django import publish
from shop.models import Order

OrderForm = modelform_factory(Order, fields=["customer", "cents"])


@require_POST
def create_order(request: HttpRequest) -> JsonResponse:
    try:
        form = OrderForm(dict(json.loads(request.body)))
    except (ValueError, TypeError):
        return JsonResponse({"error": "expected a JSON object"}, status=400)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():
        order = form.save()
        publish("orders", {"id": order.id, "cents": order.cents}, key=order.customer, value_serializer=codecs.json())
    return JsonResponse({"id": order.id}, status=201)


urlpatterns = [path("orders", create_order)]
