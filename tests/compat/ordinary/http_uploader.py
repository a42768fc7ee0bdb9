"""Uploads readings to a topic with one partition. It drops those that a response names, and sends the others again."""

import http.client
import json
import sys
from contextlib import closing
from urllib.parse import urlsplit

URL = urlsplit(sys.argv[1])
NEXT_CENTURY = 4_200_000_000_000


def post(records):
    with closing(http.client.HTTPConnection(URL.netloc)) as connection:
        connection.request("POST", URL.path, json.dumps(records), {"Content-Type": "application/json"})
        return json.load(connection.getresponse())


def upload(name, records, refused_positions):
    refused = refused_positions(post(records))
    print(f"{name}: dropped", *(records[position]["value"] for position in sorted(refused)))
    if error := post([record for position, record in enumerate(records) if position not in refused]).get("error"):
        sys.exit(error["message"])


upload(
    "timestamps",
    [{"key": "k", "value": value} | ({"timestamp": NEXT_CENTURY} if value in "bd" else {}) for value in "abcd"],
    lambda response: response["error"]["details"]["timestamps"],
)
upload(
    "keys",
    [{"key": "k", "value": "e"}, {"value": "f"}, {"key": "k", "value": "g"}],
    lambda response: {row["error"]["details"]["record"] for row in response["records"]},
)
