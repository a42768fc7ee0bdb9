"""When a pod issues itself a certificate. It needs the CA's key only then. No I/O."""

from __future__ import annotations

import datetime

from msgspec.structs import replace

from flyq.app.kubernetes.pod import Pod, with_ordinal
from flyq.app.kubernetes.state import AUTHORITY_KEY, MANUAL, Cluster, Volume
from flyq.model.errors import NotReady
from flyq.security.tls.certificates import issue_node, issuer_of, subjects, validity
from flyq.security.tls.identity import Identity

_RENEW_BEFORE = datetime.timedelta(days=365)


def with_certificate(pod: Pod, volume: Volume, cluster: Cluster, now: datetime.datetime) -> Volume:
    """Return the volume with `cluster`, and with a certificate from its CA for the pod's current names.

    Raises `NotReady` if the volume has no usable certificate and the CA's key is not available.
    """
    release, trusted = pod.release, subjects(cluster.ca.trusted)
    external = [] if release.external is None else [with_ordinal(release.external.host, pod.ordinal)]
    hosts = (release.host_of(pod.ordinal), *release.names, "localhost", "127.0.0.1", "::1", *external)
    volume = replace(volume, cluster=cluster.for_volume(release))
    if volume.certificate and volume.hosts == hosts:
        issuer, remaining = issuer_of(volume.certificate.encode()), validity(volume.certificate.encode())[1] - now
        is_current = issuer == trusted[0] and remaining > _RENEW_BEFORE
        if is_current or (not cluster.authority_key and issuer in trusted and remaining.days >= 0):
            return volume
    if not cluster.authority_key:
        raise NotReady(
            f"this pod needs a new certificate, but cannot read the CA's {AUTHORITY_KEY} from Secret "
            f"{release.secret('cluster')}; add that key, or replace the CA: see {MANUAL}#certificates"
        )
    pair = issue_node(cluster.authority, Identity(cluster.cluster_id, volume.broker_id), now, dict.fromkeys(hosts))
    return replace(volume, certificate=pair.certificate.decode(), key=pair.key.decode(), hosts=hosts)
