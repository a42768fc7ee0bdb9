"""Background tasks, threads and event loops, and the queues that share them fairly.

Start with `tasks.py`. Background loops start through its `start_loop`, which logs a failure and then restarts the loop
with backoff or stops its component. Periodic timers use `reporting_failures`.
"""
