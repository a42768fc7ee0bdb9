"""`flyq admin import-kafka`: the options and output for `flyq.kafka_import`. Start with `command.py`."""
