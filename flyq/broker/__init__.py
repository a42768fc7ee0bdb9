"""The broker: lifecycle, services, request handling, control plane and monitoring."""
