"""A Quix Streams word count. The second run has no local state, so it restores the counts from the changelog."""

from __future__ import annotations

import sys
import tempfile
from typing import Any

from confluent_kafka.admin import AdminClient
from quixstreams import Application

from tests.kafka_compat.results import report

ADDRESS, PREFIX = sys.argv[1:]
WORDS = 300


def count(value: dict[str, Any], state: Any) -> dict[str, Any]:
    state.set("count", state.get("count", 0) + 1)
    return value | {"count": state.get("count")}


def run(state_directory: str) -> dict[str, int]:
    app = Application(
        ADDRESS,
        consumer_group=PREFIX + "app",
        auto_offset_reset="earliest",
        state_dir=state_directory,
        loglevel="ERROR",
    )
    words, counts = app.topic(PREFIX + "words"), {}
    with app.get_producer() as producer:
        for number in range(WORDS):
            message = words.serialize(f"k{number}", {"word": f"w{number * number % 7}"}, headers=[("h", b"1")])
            producer.produce(words.name, message.value, message.key, message.headers)
    counted = app.dataframe(words).group_by("word").apply(count, stateful=True)
    counted.update(lambda value: counts.update({value["word"]: value["count"]})).to_topic(app.topic(PREFIX + "counts"))
    app.run(count=WORDS)
    return dict(sorted(counts.items()))


def main() -> None:
    for number in (1, 2):
        with tempfile.TemporaryDirectory() as directory:
            report(f"counts after run {number}", run(directory))
    topics = AdminClient({"bootstrap.servers": ADDRESS}).list_topics().topics
    report("topics", sorted(name for name in topics if PREFIX in name))


main()
