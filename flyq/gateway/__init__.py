"""The client port: the native protocol upgrade, health, metrics, REST and the dashboard."""
