"""Brokers with what a real cluster has: TLS for clients and between brokers, authentication and ACLs.

Clients log in as an ordinary user, whose ACLs cover the benchmark's topics and groups by prefix.
"""

from __future__ import annotations

import asyncio
import datetime
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.options import Options
from bench.systems.kafka import Kafka
from deploy.cluster_help import free_ports
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.security.tls.certificates import create_authority, issue_node
from flyq.security.tls.identity import Identity

USER = "bench"
PASSWORD = secrets.token_hex(16)
AUTHORITY_FILE = "authority.pem"
"""The CA certificate, in a cluster's directory."""
_PREFIX = "bench-"
_GRANTS = (("topic", "read"), ("topic", "write"), ("group", "read"))


@asynccontextmanager
async def secure_flyq(options: Options) -> AsyncIterator[FlyqCluster]:
    """Start a cluster with the defaults of `flyq admin cluster init`."""
    async with running_cluster(options._replace(peer_tls=True, security=True)) as cluster:
        async with cluster.connect() as client:
            await client.admin.create_user(USER, PASSWORD)
            await client.admin.alter_acls(
                Acl(f"User:{USER}", Operation(operation), ResourceKind(kind), _PREFIX, prefix=True)
                for kind, operation in _GRANTS
            )
            if not await client.admin.are_acls_enforced():
                raise RuntimeError("the new cluster does not enforce ACLs")
        yield cluster


class SecureKafka(Kafka):
    """Measured clients use `secure_addresses`. `addresses` remain without TLS, for managing topics."""

    secure_addresses: tuple[str, ...] = ()

    async def prepare(self) -> None:
        now = datetime.datetime.now(datetime.UTC)
        authority = create_authority("bench", now)
        pair = issue_node(authority, Identity("bench", 1), now, ["127.0.0.1"])
        (self.directory / AUTHORITY_FILE).write_bytes(authority.certificate)
        (self.directory / "node.pem").write_bytes(pair.key + pair.certificate)
        await super().prepare()

    def configure(self, node: int, properties: dict[str, object]) -> None:
        client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.secure_addresses += (client,)
        login = f'org.apache.kafka.common.security.plain.PlainLoginModule required user_{USER}="{PASSWORD}";'
        properties |= {
            "listeners": f"{properties['listeners']},CLIENT://{client},PEER://{peer}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:SSL,CLIENT:SASL_SSL,PEER:SSL",
            "inter.broker.listener.name": "PEER",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.directory / "node.pem",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": self.directory / AUTHORITY_FILE,
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.client.plain.sasl.jaas.config": login,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
        }

    async def produce_first_record(self) -> None:
        """Also create the user's ACLs, now that the brokers are ready."""
        from confluent_kafka import admin as kafka

        await super().produce_first_record()
        prefixed, allow = kafka.ResourcePatternType.PREFIXED, kafka.AclPermissionType.ALLOW
        acls = [
            kafka.AclBinding(kind, _PREFIX, prefixed, f"User:{USER}", "*", operation, allow)
            for kind, operation in _GRANTS
        ]
        admin = self._admin()
        for future in admin.create_acls(acls).values():
            await asyncio.to_thread(future.result)
