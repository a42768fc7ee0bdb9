#!/bin/sh
# Starts the broker where a script for one of Kafka's images would start Kafka. Arguments go to `flyq serve`.
exec /opt/flyq/bin/flyq serve --kafka-environment "$@"
