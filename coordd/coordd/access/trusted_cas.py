"""Loads the CAs that a TLS client or listener trusts."""

import ssl
from pathlib import Path


def load_trusted_cas(context: ssl.SSLContext, file: str | Path | None = None, *, pem: str | None = None) -> None:
    """Trust the certificates in `file` or `pem`, or the system's if both are None. As in Go and
    curl, an intermediate CA is trusted without its root. Raises: OSError, ValueError."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if file is None and pem is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(file, cadata=pem)
