"""The worker of a share group (Q13). Its requests run in the heartbeat thread."""
