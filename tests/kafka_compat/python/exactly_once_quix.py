"""The word count of exactly_once.py in Quix Streams. It runs until it is killed or fails."""

from __future__ import annotations

import sys
from typing import Any

from quixstreams import Application

ADDRESS, STATE_DIRECTORY = sys.argv[1:]


def count(value: dict[str, str], state: Any) -> str:
    state.set("count", state.get("count", 0) + 1)
    return f"{state.get('count')} {value['number']}"


def main() -> None:
    app = Application(
        ADDRESS,
        consumer_group="app",
        processing_guarantee="exactly-once",
        auto_offset_reset="earliest",
        commit_interval=0.5,
        state_dir=STATE_DIRECTORY,
        consumer_extra_config={"group.instance.id": "one", "enable.metrics.push": False},
        producer_extra_config={"transactional.id": "one", "enable.metrics.push": False},
    )
    words = app.dataframe(app.topic("words", key_deserializer="str", value_deserializer="str"))
    keyed = words.apply(lambda word, number, *_: {"word": word, "number": number}, metadata=True).group_by("word")
    keyed.apply(count, stateful=True).to_topic(app.topic("counts", key_serializer="str", value_serializer="str"))
    app.run()


main()
