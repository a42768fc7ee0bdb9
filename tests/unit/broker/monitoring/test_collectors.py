"""Metrics that are collected on each scrape."""

from flyq.broker.monitoring.collectors import BrokerCollector
from flyq.broker.monitoring.health import HealthFacts
from flyq.model.messages.broker import CertificateInfo
from flyq.telemetry.metrics import metric_snapshot


def test_each_certificate_has_its_expiry_in_seconds():
    certificates = [CertificateInfo("client", "a", 5_000), CertificateInfo("authority", "b", 9_000)]
    collector = BrokerCollector(None, None, None, None, HealthFacts, lambda: certificates)
    expected = metric_snapshot("flyq_certificate_expiry_timestamp_seconds", [(("client",), 5), (("authority",), 9)])
    assert expected in list(collector._broker())
