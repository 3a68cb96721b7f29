"""The TLS contexts of health checks. A file is read again when it changes."""

import errno
import functools
import os
import ssl
import stat
import sysconfig
import time
from pathlib import Path
from typing import NamedTuple

from coordd.access.trusted_cas import load_trusted_cas
from coordd.errors import ConfigError
from coordd.messages.check import CheckSpec
from coordd_agent.settings import CheckSettings

_MAX_FILE_BYTES = 4 * 1024 * 1024
_DAY_S = 24 * 3600
_SYSTEM_CIPHERS = 2
"""The value of `PY_SSL_DEFAULT_CIPHERS` in a Python that leaves the choice of ciphers to OpenSSL."""


class _File(NamedTuple):
    path: str
    version: tuple[int, int]
    """The inode and the modification time, which only serve as a cache key."""


def python_restricts_ciphers() -> bool:
    """Return whether this Python was built with a cipher list of its own, in place of the system's."""
    return bool(sysconfig.get_config_var("PY_SSL_DEFAULT_CIPHERS") != _SYSTEM_CIPHERS)


def tls_context(spec: CheckSpec, alpn: str, settings: CheckSettings, older_ciphers: bool = False) -> ssl.SSLContext:
    """Return the TLS context for a check. With `older_ciphers`, it offers OpenSSL's default ciphers in
    place of Python's. Raises: OSError if a file can't be used."""
    ca = None if spec.tls_skip_verify else _file(spec.tls_ca_file or settings.tls_ca_file)
    cert, key = _file(settings.tls_cert_file), _file(settings.tls_key_file)
    return _tls_context(spec.tls_skip_verify, ca, cert, key, alpn, int(time.time() / _DAY_S), older_ciphers)


def require_usable(settings: CheckSettings) -> None:
    """Raise ConfigError if the TLS files of [checks] can't be used."""
    if settings.tls_cert_file or settings.tls_ca_file:
        try:
            tls_context(CheckSpec(), "", settings)
        except OSError as error:
            raise ConfigError(f"the TLS files of [checks] can't be used: {str(error).partition('] ')[2]}") from error


def _file(path: str | Path | None) -> _File | None:
    if not path:
        return None
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode) or status.st_size > _MAX_FILE_BYTES:
        # Reading a device or a pipe might never end.
        raise OSError(errno.EINVAL, f"{path} is not a regular file of at most {_MAX_FILE_BYTES} bytes")
    return _File(str(path), (status.st_ino, status.st_mtime_ns))


@functools.lru_cache(maxsize=64)  # loading the system's certificates takes milliseconds
def _tls_context(
    skip_verify: bool,
    ca: _File | None,
    cert: _File | None,
    key: _File | None,
    alpn: str,
    day: int,
    older_ciphers: bool = False,
) -> ssl.SSLContext:
    """Create a TLS context. `day` only serves as a cache key, so that the system's CAs are reloaded
    daily."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if skip_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif ca:
        try:
            load_trusted_cas(context, ca.path)
        except OSError as error:
            raise _unusable(f"CA file {ca.path}", error) from error
    else:
        load_trusted_cas(context)
    if cert and key:
        try:
            # Without a password, OpenSSL would ask for one on the terminal if the key is encrypted.
            context.load_cert_chain(cert.path, key.path, password="")
        except OSError as error:
            raise _unusable(f"client certificate {cert.path} with key {key.path}", error) from error
    if older_ciphers:
        context.set_ciphers("DEFAULT")
    if alpn:
        context.set_alpn_protocols([alpn])
    return context


def _unusable(subject: str, error: OSError) -> OSError:
    """Return an error that names the file, which the errors of `ssl` don't."""
    return OSError(errno.EINVAL, f"{subject}: {getattr(error, 'reason', None) or error.strerror}")
