"""The broker that the container image starts.

The image's default command uses a configuration file if there is one (`container.py`). Otherwise `kafka_environment.py`
translates the `KAFKA_*` variables of Kafka's images to the settings of a single broker, and `data_directory.py` finds
its volume.
"""
