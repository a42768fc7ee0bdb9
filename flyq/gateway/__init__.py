"""The client port: the native protocol upgrade, health, metrics, read-only REST and the dashboard."""
