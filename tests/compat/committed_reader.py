"""Reads the topic `t` in every way that 0.1.0 offers, and prints the offsets: `committed_reader ADDRESS`."""

import asyncio
import json
import sys

import flyq

TP = flyq.TopicPartition("t", 0)


async def main(address: str) -> None:
    found: dict[str, object] = {}
    async with flyq.connect(address) as client:
        async with client.consumer("t", group_id="g", auto_offset_reset="earliest") as consumer:
            records = [await consumer.getone()]
            found["end"] = end = (await consumer.end_offsets([TP]))[TP]
            while await consumer.position(TP) < end:
                records += (await consumer.getmany(timeout_ms=100)).get(TP, [])
            found["forwards"] = [record.offset for record in records]
            found["backwards"] = [record.offset async for record in consumer.backwards(100)][::-1]
            found["lag"] = (await consumer.lag())[TP].records
        found["lookup"] = [record.offset async for record in client.lookup("t", "key", "k")][::-1]
    print(json.dumps(found))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
