"""The `flyq outbox` commands."""
