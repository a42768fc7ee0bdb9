"""Health checks, metric collectors and recent history."""
