"""The requests with which a Kafka client continues on another cluster."""

from flyq.client.bulk.remote import Remote
from flyq.model.messages import core as m
from flyq.model.messages.producer import InitProducerIdRequest
from flyq.protocol import apis


async def new_producer_id(client) -> int:
    return (await Remote(client).call(apis.INIT_PRODUCER_ID, InitProducerIdRequest()))[0].producer_id


async def end_of_epoch(client, epoch: int, topic: str = "orders") -> int:
    """Return the offset to which a consumer goes back in partition 0 of a single broker, if it has read `epoch`."""
    state = (await client.admin.describe_partitions([topic]))[0]
    request = m.ListOffsetsRequest([m.OffsetQuery(state.topic_id, 0, m.AT_EPOCH_END, record_epoch=epoch)])
    return (await Remote(client).call(apis.LIST_OFFSETS, request))[0].partitions[0].offset
