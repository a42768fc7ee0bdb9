"""`flyq serve`: run a broker from its configuration."""

from __future__ import annotations

import click

from flyq.app.config import BrokerConfig, load_config
from flyq.app.tls import check_tls_files
from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.output import note
from flyq.cli.common.runtime import run_async, settings_environment
from flyq.cli.serving import create_broker, serve_until_stopped


@click.command(epilog=EXIT_CODES)
@click.option(
    "-c",
    "--config",
    "config_file",
    envvar="FLYQ_CONFIG",
    show_envvar=True,
    metavar="FILE",
    help="Configuration file (TOML).",
)
@click.option("--check-config", is_flag=True, help="Validate the configuration and exit.")
@click.option("--insecure", is_flag=True, default=None, help="Allow plaintext on a non-loopback address.")
@click.option("--host", metavar="ADDRESS", help="Address to listen on.  [default: 127.0.0.1]")
@click.option("--port", metavar="PORT", help="Client port; 0 picks a free port.  [default: 7171]")
@click.option("--data-dir", metavar="DIR", help="Data directory.  [default: flyq-data]")
@click.option("--kafka", is_flag=True, default=None, help="Also accept Kafka clients.")
@click.option("--kafka-port", metavar="PORT", help="Port for Kafka clients; implies --kafka.  [default: 9092]")
@click.option("--kafka-advertise", metavar="HOST[:PORT]", help="Address given to Kafka clients; implies --kafka.")
def serve(
    config_file: str | None,
    check_config: bool,
    insecure: bool | None,
    host: str | None,
    port: str | None,
    data_dir: str | None,
    kafka: bool | None,
    kafka_port: str | None,
    kafka_advertise: str | None,
) -> None:
    """Start a broker. SIGINT or SIGTERM shuts it down gracefully.

    Precedence of settings: flag, environment (FLYQ_SECTION__KEY), file, default. See flyq config show.
    """
    flags = {"listen.host": host, "listen.port": port, "listen.insecure": insecure, "broker.data_dir": data_dir}
    if kafka or kafka_port is not None or kafka_advertise is not None:
        flags |= {"kafka.enabled": True, "kafka.port": kafka_port, "kafka.advertise": kafka_advertise}
    config, _ = load_config(config_file, settings_environment(), flags)
    if check_config:
        check_tls_files(config, note)
        for warning in config.warnings():
            note(f"flyq: warning: {warning}")
        note("the configuration is valid")
        return
    run_async(_run(config))


async def _run(config: BrokerConfig) -> None:
    broker = create_broker(config)

    async def on_started() -> None:
        note(f"FlyQ is ready at {broker.address}")
        if broker.kafka_address:
            note(f"Kafka clients: bootstrap.servers={broker.kafka_address}")
        for name, address in broker.listener_addresses.items():
            note(f"Listener {name}: {address}")

    await serve_until_stopped(broker, on_started)
