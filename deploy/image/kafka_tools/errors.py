"""The ways in which a tool fails."""

from __future__ import annotations


class ToolError(Exception):
    """A failure that Kafka's tool also has. `java_class` is the exception that it names, which scripts search for."""

    def __init__(self, message: str, java_class: str = "org.apache.kafka.common.KafkaException") -> None:
        super().__init__(message)
        self.java_class = java_class


class Unsupported(Exception):
    """The image does not provide an option or subcommand, which is the exception's argument."""


def illegal_argument(message: str) -> ToolError:
    return ToolError(message, "java.lang.IllegalArgumentException")


def kafka_exception(name: str, message: str) -> ToolError:
    return ToolError(message, f"org.apache.kafka.common.errors.{name}Exception")
