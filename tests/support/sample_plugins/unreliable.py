"""One plugin of each kind. They fail in the way that the file `failure` in this module's directory names."""

import sys
from pathlib import Path

from flyq.records.partitioner import KeyHash


def fails_by(failure):
    return Path(__file__).with_name("failure").read_text() == failure


def check(step):
    if fails_by(f"error in {step}"):
        raise ZeroDivisionError("a mistake")
    if fails_by(f"exit in {step}"):
        sys.exit(3)


def result(value):
    check("call")
    return "nonsense" if fails_by("wrong result") else value


class Retention:
    def choose(self, segments, config, now_ms, high_watermark):
        return result(len(segments))


class Compaction:
    def choose(self, view, config, now_ms):
        return result(len(view.segments) if view.dirty_bytes else 0)


class Index:
    def tag(self, config):
        return None if fails_by("wrong result") else "unreliable"

    def wants(self, config):
        check("construction")
        return lambda candidate: result(True)


class Partitioner(KeyHash):
    def __init__(self, random):
        check("construction")
        super().__init__(random)

    def for_key(self, key, count):
        return result(0)


def assign(candidates, topics):
    """Unlike the default assignor, leave all partitions but the first without an owner."""
    return result({candidates[0].member: {(topic_id, 0) for topic_id in topics}})


def validate(topic, batch):
    check("call")
    return (record for record in ()) if fails_by("wrong result") else None


check("import")
RETENTION, COMPACTION, INDEX = Retention(), Compaction(), Index()
