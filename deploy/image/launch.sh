#!/bin/sh
# Starts the broker where a script for one of Kafka's images would start Kafka. Arguments go to `flyq serve`.
if [ -e /etc/kafka/kafka.properties ]; then
    echo "flyq: FlyQ does not read /etc/kafka/kafka.properties, which may set security or retention;" \
        "move its settings to KAFKA_* variables, and remove the file" >&2
    exit 1
fi
exec /opt/flyq/bin/flyq serve --kafka-environment "$@"
