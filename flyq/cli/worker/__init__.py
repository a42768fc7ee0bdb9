"""The `flyq worker` command.

`process.py` passes an imported handler to `consumer.run` or `worker.run`, and `supervisor.py` runs several such
processes.
"""
