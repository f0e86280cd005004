"""Issues the certificates that the chart's README lists for `tls.source: secrets`."""

import trustme

from .namespace import Namespace

VALUES = {"source": "secrets", "secrets": {"client": "client", "peer": "peer", "operator": "operator"}}


def create_secrets(authority: trustme.CA, namespace: Namespace, *pod_names: str) -> None:
    pods = [f"*.holdfast-headless.{namespace.name}.svc", *pod_names]
    names = {
        "client": [f"holdfast.{namespace.name}.svc", *pods, "localhost", "127.0.0.1"],
        "peer": pods,
        "operator": [f"operator.holdfast.{namespace.name}.svc"],
    }
    for secret, identities in names.items():
        certificate = authority.issue_cert(*identities)
        files = {
            "ca.crt": authority.cert_pem,
            "tls.crt": certificate.cert_chain_pems[0],
            "tls.key": certificate.private_key_pem,
        }
        namespace.create("Secret", secret, stringData={name: pem.bytes().decode() for name, pem in files.items()})
