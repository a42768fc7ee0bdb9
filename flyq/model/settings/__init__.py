"""The settings of topics, groups and brokers that the metadata stores. Start reading at `topic_config.py`."""
