"""Compares work queues with Celery and with Kafka's share groups."""
