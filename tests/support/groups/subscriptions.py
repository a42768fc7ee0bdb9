"""Builds the subscription with which a classic consumer joins."""

import struct

from flyq.metadata.image.consumer_protocol import encode_assignment, encode_subscription


def subscription(topics, owned):
    """Return version 1, which adds the partitions that the member has kept."""
    owned_list = encode_assignment(owned)[2:-4]  # without the version and the user data
    return struct.pack(">h", 1) + encode_subscription(topics)[2:] + owned_list
