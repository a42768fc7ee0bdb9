"""Environments in the shapes of four Kafka images, and the address that Kafka 4.4 advertises on each port.

`make kafka-environments` checks these addresses against Kafka and `flyq serve --kafka-environment`.
"""

from __future__ import annotations

from typing import NamedTuple

HOST_NAME = "c0ffee123456"
"""The container's name, which Kafka advertises in place of an empty host."""


class Environment(NamedTuple):
    """`implied` has the properties that the image adds, or that replace those which Kafka 4 has removed."""

    text: str
    addresses: dict[int, str]
    node_id: int = 1
    implied: str = ""

    @property
    def variables(self) -> dict[str, str]:
        return assignments(self.text)


def assignments(text: str) -> dict[str, str]:
    return dict(line.strip().split("=", 1) for line in text.strip().splitlines())


ENVIRONMENTS = {
    "confluent-zookeeper": Environment(
        """
        KAFKA_BROKER_ID=1
        KAFKA_ZOOKEEPER_CONNECT=zookeeper:2181
        KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://kafka:29092,PLAINTEXT_HOST://localhost:9092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT
        KAFKA_INTER_BROKER_LISTENER_NAME=PLAINTEXT
        KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR=1
        """,
        {29092: "kafka:29092", 9092: "localhost:9092"},
        implied="listeners=PLAINTEXT://0.0.0.0:29092,PLAINTEXT_HOST://0.0.0.0:9092",
    ),
    "confluent-kraft": Environment(
        """
        KAFKA_NODE_ID=7
        KAFKA_PROCESS_ROLES=broker,controller
        KAFKA_CONTROLLER_QUORUM_VOTERS=7@kafka:29093
        KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER
        KAFKA_LISTENERS=PLAINTEXT://kafka:29092,CONTROLLER://kafka:29093,PLAINTEXT_HOST://0.0.0.0:9092
        KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://kafka:29092,PLAINTEXT_HOST://localhost:9092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT
        KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS=0
        KAFKA_TRANSACTION_STATE_LOG_MIN_ISR=1
        KAFKA_JMX_PORT=9101
        """,
        {29092: "kafka:29092", 9092: "localhost:9092"},
        node_id=7,
    ),
    "confluent-three-listeners": Environment(
        """
        KAFKA_BROKER_ID=1
        KAFKA_ADVERTISED_LISTENERS=INTERNAL://kafka:19092,EXTERNAL://127.0.0.1:9092,VM://host.docker.internal:29092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=INTERNAL:PLAINTEXT,EXTERNAL:PLAINTEXT,VM:PLAINTEXT
        KAFKA_INTER_BROKER_LISTENER_NAME=INTERNAL
        KAFKA_LOG4J_LOGGERS=kafka.controller=INFO
        """,
        {19092: "kafka:19092", 9092: "127.0.0.1:9092", 29092: "host.docker.internal:29092"},
        implied="listeners=INTERNAL://0.0.0.0:19092,EXTERNAL://0.0.0.0:9092,VM://0.0.0.0:29092",
    ),
    "confluent-spaces-and-long-names": Environment(
        """
        KAFKA_BROKER_ID=1
        KAFKA_LISTENERS=IN_NETWORK://:29092, FROM_THE_DEVELOPERS_MACHINE://:9092
        KAFKA_ADVERTISED_LISTENERS=IN_NETWORK://kafka:29092, FROM_THE_DEVELOPERS_MACHINE://localhost:9092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=IN_NETWORK:PLAINTEXT, FROM_THE_DEVELOPERS_MACHINE:PLAINTEXT
        KAFKA_INTER_BROKER_LISTENER_NAME=IN_NETWORK
        """,
        {29092: "kafka:29092", 9092: "localhost:9092"},
    ),
    "apache-one-listener": Environment(
        """
        KAFKA_NODE_ID=1
        KAFKA_PROCESS_ROLES=broker,controller
        KAFKA_LISTENERS=PLAINTEXT://:9092,CONTROLLER://:9093
        KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://localhost:9092
        KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER
        KAFKA_CONTROLLER_QUORUM_VOTERS=1@localhost:9093
        KAFKA_NUM_PARTITIONS=3
        """,
        {9092: "localhost:9092"},
    ),
    "apache-mapped-port": Environment(
        """
        KAFKA_NODE_ID=1
        KAFKA_PROCESS_ROLES=broker,controller
        KAFKA_LISTENERS=QUORUM://:9091,HOST://0.0.0.0:9092,DOCKER://0.0.0.0:9093
        KAFKA_ADVERTISED_LISTENERS=DOCKER://kafka:9093,HOST://localhost:39092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=QUORUM:PLAINTEXT,DOCKER:PLAINTEXT,HOST:PLAINTEXT
        KAFKA_CONTROLLER_LISTENER_NAMES=QUORUM
        KAFKA_CONTROLLER_QUORUM_VOTERS=1@localhost:9091
        KAFKA_INTER_BROKER_LISTENER_NAME=DOCKER
        """,
        {9093: "kafka:9093", 9092: "localhost:39092"},
    ),
    "apache-advertised-controller": Environment(
        """
        KAFKA_NODE_ID=2
        KAFKA_PROCESS_ROLES=controller,broker
        KAFKA_LISTENERS=CONTROLLER://:9093,PLAINTEXT://:9092
        KAFKA_ADVERTISED_LISTENERS=CONTROLLER://kafka:9093,PLAINTEXT://kafka:9092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL
        KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER
        KAFKA_CONTROLLER_QUORUM_VOTERS=2@kafka:9093
        """,
        {9092: "kafka:9092"},
        node_id=2,
    ),
    "apache-ipv6-and-lowercase": Environment(
        """
        KAFKA_NODE_ID=1
        KAFKA_LISTENERS=inside://:9092,v6://:9094
        KAFKA_ADVERTISED_LISTENERS=INSIDE://kafka:9092,v6://[::1]:9094
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=inside:PLAINTEXT,V6:plaintext
        KAFKA_INTER_BROKER_LISTENER_NAME=INSIDE
        """,
        {9092: "kafka:9092", 9094: "::1:9094"},
    ),
    "bitnami-nothing-advertised": Environment(
        """
        KAFKA_CFG_NODE_ID=0
        KAFKA_CFG_PROCESS_ROLES=controller,broker
        KAFKA_CFG_LISTENERS=PLAINTEXT://:9092,CONTROLLER://:9093
        KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT
        KAFKA_CFG_CONTROLLER_QUORUM_VOTERS=0@kafka:9093
        KAFKA_CFG_CONTROLLER_LISTENER_NAMES=CONTROLLER
        """,
        {9092: f"{HOST_NAME}:9092"},
        node_id=0,
    ),
    "bitnami-external": Environment(
        """
        KAFKA_ENABLE_KRAFT=yes
        KAFKA_KRAFT_CLUSTER_ID=MDEyMzQ1Njc4OWFiY2RlZg
        KAFKA_CFG_NODE_ID=0
        KAFKA_CFG_PROCESS_ROLES=controller,broker
        KAFKA_CFG_LISTENERS=PLAINTEXT://:9092,CONTROLLER://:9093,EXTERNAL://:9094
        KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://:9092,EXTERNAL://localhost:9094
        KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:PLAINTEXT,EXTERNAL:PLAINTEXT,PLAINTEXT:PLAINTEXT
        KAFKA_CFG_CONTROLLER_QUORUM_VOTERS=0@kafka:9093
        KAFKA_CFG_CONTROLLER_LISTENER_NAMES=CONTROLLER
        KAFKA_CFG_AUTO_CREATE_TOPICS_ENABLE=false
        """,
        {9092: f"{HOST_NAME}:9092", 9094: "localhost:9094"},
        node_id=0,
    ),
    "bitnami-zookeeper": Environment(
        """
        ALLOW_PLAINTEXT_LISTENER=yes
        KAFKA_BROKER_ID=1
        KAFKA_CFG_ZOOKEEPER_CONNECT=zookeeper:2181
        KAFKA_LISTENERS=PLAINTEXT://:9092
        KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://127.0.0.1:9092
        """,
        {9092: "127.0.0.1:9092"},
    ),
    "bitnami-defaults": Environment(
        """
        ALLOW_PLAINTEXT_LISTENER=yes
        KAFKA_CFG_ZOOKEEPER_CONNECT=zookeeper:2181
        """,
        {9092: f"{HOST_NAME}:9092"},
        implied="listeners=PLAINTEXT://:9092",
    ),
    "wurstmeister-inside-outside": Environment(
        """
        KAFKA_ZOOKEEPER_CONNECT=zookeeper:2181
        KAFKA_LISTENERS=INSIDE://0.0.0.0:9093,OUTSIDE://0.0.0.0:9092
        KAFKA_ADVERTISED_LISTENERS=INSIDE://kafka:9093,OUTSIDE://localhost:9092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=INSIDE:PLAINTEXT,OUTSIDE:PLAINTEXT
        KAFKA_INTER_BROKER_LISTENER_NAME=INSIDE
        KAFKA_CREATE_TOPICS=orders:3:1,users:1:1:compact
        """,
        {9093: "kafka:9093", 9092: "localhost:9092"},
    ),
    "wurstmeister-host-name": Environment(
        """
        KAFKA_ZOOKEEPER_CONNECT=zookeeper:2181
        KAFKA_BROKER_ID=-1
        KAFKA_ADVERTISED_HOST_NAME=192.0.2.10
        """,
        {9092: "192.0.2.10:9092"},
        implied="listeners=PLAINTEXT://:9092\nadvertised.listeners=PLAINTEXT://192.0.2.10:9092",
    ),
    "wurstmeister-ports": Environment(
        """
        KAFKA_ZOOKEEPER_CONNECT=zookeeper:2181
        KAFKA_PORT=9094
        KAFKA_ADVERTISED_HOST_NAME=localhost
        KAFKA_ADVERTISED_PORT=32768
        """,
        {9094: "localhost:32768"},
        implied="listeners=PLAINTEXT://:9094\nadvertised.listeners=PLAINTEXT://localhost:32768",
    ),
    "wurstmeister-on-kubernetes": Environment(
        """
        KAFKA_PORT=tcp://10.96.0.7:9092
        KAFKA_PORT_9092_TCP_ADDR=10.96.0.7
        KAFKA_SERVICE_HOST=10.96.0.7
        KAFKA_SERVICE_PORT=9092
        KAFKA_LISTENERS=PLAINTEXT://:9092
        KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://kafka.shop.svc.cluster.local:9092
        """,
        {9092: "kafka.shop.svc.cluster.local:9092"},
    ),
}
