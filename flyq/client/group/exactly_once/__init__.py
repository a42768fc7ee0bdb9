"""`consumer.run(exactly_once=producer)`.

Read the state machines `outputs.py`, `pacing.py` and `rejections.py`, and then `driver.py`, which drives them.
"""
