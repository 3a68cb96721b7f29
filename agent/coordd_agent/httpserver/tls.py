"""TLS for both APIs: the agent's certificate, and the CAs that client certificates are verified against."""

import asyncio
import logging
import ssl
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from coordd import limits
from coordd.errors import ConfigError
from coordd.limits.reader import read_file
from coordd_agent.settings import TlsSettings

log = logging.getLogger(__name__)

REMIND_S = 86_400.0


class _ReloadableContext(ssl.SSLContext):
    """Delegates new connections to the most recently loaded context, `current`.

    An `SSLContext` can't be reloaded: it never forgets a CA, keeps one certificate per key type,
    and resumes sessions of clients that would no longer be accepted. So each reload creates a new
    context, while the server keeps this object.
    """

    current: ssl.SSLContext

    def wrap_bio(self, *arguments: Any, **named: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*arguments, **named)


class Certificates:
    """The agent's certificate files, with a TLS context for each kind of listener."""

    def __init__(
        self, settings: TlsSettings, protocols: Sequence[str] = (), *, defer_client_check: bool = False
    ) -> None:
        """Load the files. The options are those of `add_context`, for `context`. Raises: ConfigError."""
        self._settings = settings
        self._builders: dict[_ReloadableContext, Callable[[TlsSettings], ssl.SSLContext]] = {}
        self.context = self.add_context(protocols, defer_client_check=defer_client_check)
        self.names: frozenset[str] = frozenset()
        self.expires_at: float | None = None
        """When the first certificate expires, in seconds since 1970, or None if that is unknown."""
        self._inspect()

    def add_context(self, protocols: Sequence[str], *, defer_client_check: bool) -> ssl.SSLContext:
        """Return a context for a server, which stays valid after a reload. `protocols` are offered by
        ALPN. With `defer_client_check`, clients can connect without a certificate even if the settings
        require one; the caller must check them with `lacks_certificate`. Raises: ConfigError."""

        def build(settings: TlsSettings) -> ssl.SSLContext:
            context = _read(settings)
            if protocols:
                context.set_alpn_protocols(protocols)
            if defer_client_check and context.verify_mode == ssl.CERT_REQUIRED:
                context.verify_mode = ssl.CERT_OPTIONAL
            return context

        context = _ReloadableContext(ssl.PROTOCOL_TLS_SERVER)
        context.current, self._builders[context] = build(self._settings), build
        return context

    def reload(self, settings: TlsSettings | None = None) -> None:
        """Read the files again, for new connections. Raises: ConfigError; then nothing has changed."""
        settings = settings or self._settings
        loaded = {context: build(settings) for context, build in self._builders.items()}
        for context, current in loaded.items():
            context.current = current
        self._settings = settings
        self._inspect()

    def _inspect(self) -> None:
        self.expires_at, self.names = expiry_of(self._settings), names_of(self._settings)
        self._warn()

    async def remind(self) -> None:
        """Log a warning every day, from 30 days before a certificate expires."""
        while True:
            await asyncio.sleep(REMIND_S)
            self._warn()

    def _warn(self) -> None:
        if text := warning(self.expires_at):
            log.warning("%s: replace it, and send SIGHUP", text)


def lacks_certificate(transport: asyncio.BaseTransport) -> bool:
    """Return whether the client connected without a required certificate. TLS has already verified
    any certificate that was presented."""
    if transport.get_extra_info("sslcontext") is None:
        return False
    ssl_object: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return ssl_object is None or (ssl_object.context.verify_mode == ssl.CERT_OPTIONAL and not ssl_object.getpeercert())


def common_name(transport: asyncio.BaseTransport) -> str:
    """Return the common name in the client's certificate, which TLS has checked, or "" unless there
    is exactly one. Programs disagree on which of several names counts."""
    ssl_object: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    subject: Any = (ssl_object.getpeercert() or {}).get("subject", ()) if ssl_object is not None else ()
    names = [value for part in subject for name, value in part if name == "commonName"]
    return names[0] if len(names) == 1 else ""


def _read(settings: TlsSettings) -> ssl.SSLContext:
    """Make a context from the files. Raises: ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if settings.cert_file is None or settings.key_file is None:
        raise ConfigError("http.tls needs cert_file and key_file; `coordctl tls cert create` makes them")
    cert, key, ca = settings.cert_file, settings.key_file, settings.client_ca_file
    for name, file in (("cert_file", cert), ("key_file", key), ("client_ca_file", ca)):
        if file is not None:  # the errors of `ssl` don't name the file that could not be read
            _use(f"{name} {file}", partial(_read_pem, file))
    _use(f"cert_file {cert} with key_file {key}", lambda: context.load_cert_chain(cert, key))
    if ca is not None:
        _use(f"client_ca_file {ca}", lambda: context.load_verify_locations(ca))
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def _read_pem(file: Path) -> bytes:
    return read_file(file, limits.CERTIFICATE_FILE)


def _use(what: str, use: Callable[[], object]) -> None:
    """Call `use`, and turn its error into one that names the setting. Raises: ConfigError."""
    try:
        use()
    except (OSError, ssl.SSLError) as error:
        reason = getattr(error, "reason", "") or getattr(error, "strerror", "") or str(error)
        raise ConfigError(f"http.tls.{what} can't be used: {reason}") from error


# --- expiry -------------------------------------------------------------------------------------------------------------

DAY_S = 86_400
WARN_S = 30 * DAY_S


def expiry_of(settings: TlsSettings) -> float | None:
    """Return when the first of the agent's certificates expires, or the last of the authorities of
    clients: after that, no client can connect. In seconds since 1970, or None if no file says so."""
    ends = _end(settings.cert_file, min), _end(settings.client_ca_file, max)
    return min((end for end in ends if end is not None), default=None)


def warning(expires_at: float | None, now: float | None = None) -> str:
    """Return a warning from 30 days before the expiry on, and "" until then."""
    left = WARN_S + 1 if expires_at is None else expires_at - (time.time() if now is None else now)
    if left > WARN_S:
        return ""
    if left <= 0:
        return "a certificate of this agent's HTTPS has expired"
    days = int(left // DAY_S)
    return (
        f"a certificate of this agent's HTTPS expires in {f'{days} days' if days > 1 else f'{left / 3600:.0f} hours'}"
    )


def names_of(settings: TlsSettings) -> frozenset[str]:
    """Return the names for which the certificate is valid, in lower case. Wildcards stay as they
    are."""
    from cryptography import x509

    try:
        shown = x509.load_pem_x509_certificates(_read_pem(settings.cert_file) if settings.cert_file else b"")[0]
        alternatives = shown.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return frozenset(name.lower() for name in alternatives.get_values_for_type(x509.DNSName))
    except (OSError, ValueError, x509.ExtensionNotFound):  # OpenSSL accepts some files that `cryptography` can't read
        return frozenset()


def _end(file: Path | None, choose: Callable[[list[datetime]], datetime]) -> float | None:
    from cryptography import x509  # most agents have no HTTPS, and start sooner without it

    if file is None:
        return None
    try:
        ends = [certificate.not_valid_after_utc for certificate in x509.load_pem_x509_certificates(_read_pem(file))]
    except (OSError, ValueError):  # OpenSSL accepts some files that `cryptography` can't read
        return None
    return choose(ends).timestamp()
