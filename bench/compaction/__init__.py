"""Compaction on FlyQ and Kafka: its CPU cost, the write rate that it sustains, and its effect on other topics."""
