"""Configuration and wiring: turns settings into a running broker.

`grow.py` turns a stopped standalone broker into a cluster of one, and `recovery.py` recovers from a lost quorum.

The image's default command uses a configuration file if there is one (`container.py`). Otherwise `kafka_environment.py`
translates the `KAFKA_*` variables of Kafka's images to the settings of a single broker.
"""
