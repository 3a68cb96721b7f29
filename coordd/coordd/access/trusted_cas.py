"""Loads the CAs that a TLS client or listener trusts."""

import os
import ssl
from pathlib import Path

_SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt")
"""The system's CAs on Debian and on Red Hat's distributions."""


def load_trusted_cas(context: ssl.SSLContext, file: str | Path | None = None, *, pem: str | None = None) -> None:
    """Trust the certificates in `file` or `pem`, or the system's if both are None. As in Go and
    curl, an intermediate CA is trusted without its root. Raises: OSError, ValueError."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if file is None and pem is None:
        context.load_default_certs()
        _load_system_bundle(context)
    else:
        context.load_verify_locations(file, cadata=pem)


def _load_system_bundle(context: ssl.SSLContext) -> None:
    """Add the system's CAs if OpenSSL's defaults are others, as in a Python that brings its own OpenSSL.
    OpenSSL's environment variables replace the system's CAs."""
    defaults = ssl.get_default_verify_paths()
    if defaults.openssl_cafile_env in os.environ or defaults.openssl_capath_env in os.environ:
        return
    bundle = next(filter(os.path.isfile, _SYSTEM_BUNDLES), None)
    if bundle and not (defaults.cafile and os.path.samefile(bundle, defaults.cafile)):
        context.load_verify_locations(bundle)
