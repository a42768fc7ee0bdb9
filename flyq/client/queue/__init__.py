"""The worker of a share group (Q13). Its requests run in the heartbeat thread.

`locked_jobs.py` is the state machine. `driver.py` and `runner.py` drive it through `shared_jobs.py`.
"""
