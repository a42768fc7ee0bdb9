"""The rules of the schema registry, which keeps its schemas in the topic `_schemas`.

`records` is the topic's format, and `state` what the records add up to. `queries` and `changes` answer requests from
that state, without I/O. `checker` parses and compares schemas in a subprocess. `flyq.broker.services.registry` reads
and writes the topic, and `flyq.gateway.registry` serves the REST API.
"""
