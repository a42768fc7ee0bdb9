"""The Kafka clusters to import from, and the `client.properties` files of their users."""

import asyncio
import secrets
import shutil

from confluent_kafka import admin as kafka

from bench.systems.kafka import Kafka
from bench.systems.programs import need_program, run
from deploy.cluster_help import free_ports

RETENTION_DAYS = 90
USER, PASSWORD = "reader", secrets.token_hex(8)
_QUICK_START = "-XX:TieredStopAtLevel=1"
_PLAIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"
_SCRAM = "org.apache.kafka.common.security.scram.ScramLoginModule required"


class Source(Kafka):
    """The test's own clients use `addresses`, without TLS."""

    def configure(self, node, properties):
        properties |= {
            "log.retention.hours": RETENTION_DAYS * 24,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 8 << 20,
            "offsets.topic.num.partitions": 3,
            "transaction.state.log.num.partitions": 1,
            "share.coordinator.state.topic.num.partitions": 1,
        }

    async def _java(self, node, *arguments):
        return await super()._java(node, _QUICK_START, *arguments)

    async def logins(self):
        """Return the importer's arguments for each way to connect."""
        return {"plaintext": [",".join(self.addresses)]}

    async def kill(self, broker_id):
        """Kill a broker. A single one is started again; one of three stays down."""
        await self._children[broker_id - 1].kill()
        if self.nodes == 1:
            self._children[0] = await self.launch(0)


class OldSource(Source):
    version = "3.3.2"  # the first release line in which KRaft was ready for production


class SecureSource(Source):
    """Has a SASL_SSL listener with short sessions, and one for client certificates. Their users can only read."""

    async def prepare(self):
        self._sasl, self._mutual = [], []
        await asyncio.to_thread(self._make_stores)
        await super().prepare()

    def _make_stores(self):
        def keytool(store, arguments):
            options = [f"-J{_QUICK_START}", "-noprompt", "-keystore", store, "-storepass", PASSWORD]
            run([need_program("keytool", "openjdk-17-jre-headless"), *arguments.split(), *options], self.directory)

        keytool("ca.p12", "-genkeypair -keyalg RSA -alias ca -dname CN=ca -ext bc:c -ext ku:c=keyCertSign")
        keytool("ca.p12", "-exportcert -alias ca -rfc -file ca.pem")
        keytool("trust.p12", "-importcert -alias ca -file ca.pem")
        keytool("trust.jks", "-importcert -alias ca -file ca.pem -storetype JKS")
        for name in "broker", USER:
            shutil.copy(self.directory / "ca.p12", self.directory / (store := f"{name}.p12"))
            keytool(store, f"-genkeypair -keyalg RSA -alias {name} -dname CN={name} -signer ca -ext san=ip:127.0.0.1")
            keytool(store, "-delete -alias ca")

    def configure(self, node, properties):
        super().configure(node, properties)
        sasl, mutual = (f"127.0.0.1:{port}" for port in free_ports(2))
        self._sasl.append(sasl)
        self._mutual.append(mutual)
        properties |= {
            "listeners": f"{properties['listeners']},SASL://{sasl},MUTUAL://{mutual}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL:SASL_SSL,MUTUAL:SSL",
            "ssl.keystore.location": self.directory / "broker.p12",
            "ssl.keystore.password": PASSWORD,
            "ssl.truststore.location": self.directory / "trust.jks",
            "ssl.principal.mapping.rules": "RULE:^CN=(.*)$/$1/",
            "listener.name.mutual.ssl.client.auth": "required",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            "listener.name.sasl.plain.sasl.jaas.config": f'{_PLAIN} user_{USER}="{PASSWORD}";',
            "listener.name.sasl.scram-sha-256.sasl.jaas.config": f"{_SCRAM};",
            "listener.name.sasl.scram-sha-512.sasl.jaas.config": f"{_SCRAM};",
            "connections.max.reauth.ms": 5000,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
        }

    async def logins(self):
        await asyncio.to_thread(self._create_user)
        keystore = f"ssl.keystore.location={self.directory}/{USER}.p12\nssl.keystore.password={PASSWORD}"
        return {
            "PLAIN": self.sasl_login("PLAIN", "ca.pem"),
            "SCRAM-SHA-256": self.sasl_login("SCRAM-SHA-256", "trust.jks"),
            "certificate": self._login(self._mutual, "trust.p12", f"security.protocol=SSL\n{keystore}"),
            "SCRAM-SHA-512": self.sasl_login("SCRAM-SHA-512", "trust.p12"),
        }

    def sasl_login(self, mechanism, truststore, password=PASSWORD):
        jaas = f'{_PLAIN if mechanism == "PLAIN" else _SCRAM} \\\n  username="{USER}" \\\n  password="{password}";'
        text = f"security.protocol=SASL_SSL\nsasl.mechanism={mechanism}\nsasl.jaas.config={jaas}"
        return self._login(self._sasl, truststore, text)

    def _login(self, addresses, truststore, text):
        # Java detects PKCS12 and JKS by content, so users rarely name those types.
        detail = "type=PEM" if truststore.endswith(".pem") else f"password={PASSWORD}"
        path = self.directory / f"client-{secrets.token_hex(4)}.properties"
        path.write_text(f"{text}\nssl.truststore.location={self.directory / truststore}\nssl.truststore.{detail}\n")
        return [",".join(addresses), "--command-config", str(path)]

    def _create_user(self):
        admin = self._admin()
        for mechanism in kafka.ScramMechanism.SCRAM_SHA_256, kafka.ScramMechanism.SCRAM_SHA_512:
            info = kafka.ScramCredentialInfo(mechanism, 4096)
            change = kafka.UserScramCredentialUpsertion(USER, info, PASSWORD.encode())
            admin.alter_user_scram_credentials([change])[USER].result()
        grants = ("topic", "*", "read"), ("group", "*", "describe"), ("broker", "kafka-cluster", "describe")
        acls = [
            kafka.AclBinding(kind, name, "literal", f"User:{USER}", "*", operation, "allow")
            for kind, name, access in grants
            for operation in (access, "describe_configs")
        ]
        for future in admin.create_acls(acls).values():
            future.result()
