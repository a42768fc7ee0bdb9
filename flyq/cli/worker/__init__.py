"""The `flyq worker` command. Its processes are in `flyq.worker`."""
