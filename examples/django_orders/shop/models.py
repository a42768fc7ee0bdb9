"""The web server saves orders, and the worker creates their invoices."""

from django.db import models


class Order(models.Model):
    customer = models.CharField(max_length=100)
    cents = models.PositiveIntegerField()


class Invoice(models.Model):
    order = models.OneToOneField(Order, models.PROTECT)
    cents = models.PositiveIntegerField()
