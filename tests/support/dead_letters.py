"""Writes dead letters, and reads what became of them."""

from flyq.dead_letters.reading import LetterReader
from flyq.model.ids import TopicPartition


def letter_headers(offset, error="KeyError: 'price'", group="billing", partition=2):
    """Return the headers of a record of `orders` that has failed."""
    facts = {"topic": "orders", "partition": partition, "offset": offset, "group": group, "error": error}
    return [(f"flyq-{name}", str(fact).encode()) for name, fact in facts.items()]


async def waiting_ids(client, topic):
    found = []
    await LetterReader(client, print).scan(topic, lambda letter: found.append(letter.id), None)
    return found


async def stored(client, topic):
    """Return the committed records, once all transactions that have written to the topic have ended."""
    [description] = (await client.admin.describe_topics([topic])).values()
    tps, reader = [TopicPartition(topic, it.partition) for it in description.partitions], LetterReader(client, print)
    async with client.consumer(isolation_level="read_uncommitted") as consumer:
        ends = await consumer.end_offsets(tps)
    async with client.consumer(max_decompressed_bytes=1 << 26) as consumer:
        return [record for tp in tps async for record in reader.read_range(consumer, tp, 0, ends[tp])]
