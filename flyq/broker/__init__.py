"""The broker: lifecycle, services, request handling, control plane and monitoring.

To follow a record, read `flyq.records`, `flyq.storage`, `flyq.replica` and `flyq.metadata`, and then `services/`.
"""
