"""Pauses of groups and queues (O12): their progress, and the coordinator's work on their deadlines."""
