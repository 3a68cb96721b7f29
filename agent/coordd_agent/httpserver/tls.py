"""TLS for both APIs: the agent's certificate, and the CAs that client certificates are verified against.

The files are polled and compared by content, because a renewal may swap a symbolic link anywhere
in their paths, as kubelet does, or keep the inode and the modification time. They are loaded
together or not at all, once two consecutive polls have read the same content.
"""

import asyncio
import logging
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, cast

from coordd import limits
from coordd.access.trusted_cas import load_trusted_cas
from coordd.errors import ConfigError
from coordd.limits.reader import read_file
from coordd.processes.file_access import exists, is_file
from coordd_agent.settings import TlsSettings

log = logging.getLogger(__name__)

POLL_S = 1.0
REMIND_S = 86_400.0
_PEM_BEGIN = b"-----BEGIN"


@dataclass(frozen=True)
class _Files:
    """The contents of the files that `settings` names."""

    settings: TlsSettings
    cert: bytes
    key: bytes = field(repr=False)
    client_ca: bytes


class _AlertingObject(ssl.SSLObject):
    """Lets the event loop send the alert of a failed handshake, which tells the client the reason.

    asyncio and uvloop discard pending output after an error, but send it if the handshake needs more
    input. So the error is deferred until the client sends more. A client that neither does that nor
    disconnects meets the handshake's deadline.
    """

    outgoing: ssl.MemoryBIO
    _failure: tuple[Any, ...] | None = None

    def do_handshake(self) -> None:
        if self._failure is not None:
            raise ssl.SSLError(*self._failure)
        try:
            super().do_handshake()
        except ssl.SSLError as error:
            if error.errno != ssl.SSL_ERROR_SSL or not self.outgoing.pending:
                raise
            self._failure = error.args
            raise ssl.SSLWantReadError from None


class _ReloadableContext(ssl.SSLContext):
    """Delegates new connections to the most recently loaded context, `current`.

    An `SSLContext` can't be reloaded: it never forgets a CA, keeps one certificate per key type,
    and resumes sessions of clients that would no longer be accepted. So each reload creates a new
    context, while the server keeps this object.
    """

    current: ssl.SSLContext

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *arguments: Any, **named: Any
    ) -> ssl.SSLObject:
        wrapped = cast(_AlertingObject, self.current.wrap_bio(incoming, outgoing, *arguments, **named))
        wrapped.outgoing = outgoing
        return wrapped


class Certificates:
    """The agent's certificate files, with a TLS context for each kind of listener."""

    def __init__(
        self, settings: TlsSettings, protocols: Sequence[str] = (), *, defer_client_check: bool = False
    ) -> None:
        """Load the files. The options are those of `add_context`, for `context`. Raises: ConfigError."""
        self._files = _read_files(settings)
        """The files in use."""
        self._polled: _Files | str = self._files
        """The result of the previous poll: the files, or why they could not be read."""
        self._logged_error = ""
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
            context = _create_context(settings)
            context.sslobject_class = _AlertingObject
            if protocols:
                context.set_alpn_protocols(protocols)
            if defer_client_check and context.verify_mode == ssl.CERT_REQUIRED:
                context.verify_mode = ssl.CERT_OPTIONAL
            return context

        context = _ReloadableContext(ssl.PROTOCOL_TLS_SERVER)
        context.current, self._builders[context] = build(self._files.settings), build
        return context

    def reload(self, settings: TlsSettings | None = None) -> None:
        """Read the files again, for new connections. Raises: ConfigError; then nothing has changed."""
        files = _read_files(settings or self._files.settings)
        self._install(files, self._build(files.settings))

    async def watch(self) -> None:
        """Load the files whenever they have changed."""
        while True:
            await asyncio.sleep(POLL_S)
            await self.poll()

    async def poll(self) -> None:
        """Read the files on a thread, and load them if they are new and unchanged since the previous
        poll. Unusable files are tried again each time, and logged once."""
        in_use, previous = self._files, self._polled
        self._polled = files = await asyncio.to_thread(_poll_files, in_use.settings)
        if files == in_use:
            self._logged_error = ""
        elif files != previous:
            return  # a renewal may be under way
        elif isinstance(files, str):
            self._log_once(files)
        else:
            try:
                contexts = await asyncio.to_thread(self._build_if_unchanged, files)
            except ConfigError as error:
                self._log_once(str(error))
                return
            if contexts and self._files is in_use:  # a `reload` in the meantime has read newer files
                log.info("TLS files reloaded", extra={"facts": {"cert_file": str(files.settings.cert_file)}})
                self._install(files, contexts)

    def _log_once(self, error: str) -> None:
        if error != self._logged_error:
            self._logged_error = error
            log.warning("the previous TLS files stay in use until this is fixed: %s", error)

    def _build(self, settings: TlsSettings) -> dict[_ReloadableContext, ssl.SSLContext]:
        return {context: build(settings) for context, build in self._builders.items()}

    def _build_if_unchanged(self, files: _Files) -> dict[_ReloadableContext, ssl.SSLContext] | None:
        """Return new contexts, or None if the files have changed meanwhile: `ssl` takes only paths,
        and reads them again. Raises: ConfigError."""
        _require_complete(files)
        contexts = self._build(files.settings)
        return contexts if _poll_files(files.settings) == files else None

    def _install(self, files: _Files, contexts: dict[_ReloadableContext, ssl.SSLContext]) -> None:
        for context, current in contexts.items():
            context.current = current
        self._files, self._logged_error = files, ""
        self._inspect()

    def _inspect(self) -> None:
        self.expires_at, self.names = _expiry_of(self._files), _names_of(self._files.cert)
        self._warn()

    async def remind(self) -> None:
        """Log a warning every day, from 30 days before a certificate expires."""
        while True:
            await asyncio.sleep(REMIND_S)
            self._warn()

    def _warn(self) -> None:
        if text := warning(self.expires_at):
            log.warning("%s: replace its file", text)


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


def _paths(settings: TlsSettings) -> tuple[tuple[str, Path | None], ...]:
    return (
        ("cert_file", settings.cert_file),
        ("key_file", settings.key_file),
        ("client_ca_file", settings.client_ca_file),
    )


def _read_files(settings: TlsSettings) -> _Files:
    """Read the files. Raises: ConfigError, which unlike the errors of `ssl` names the file."""
    if settings.cert_file is None or settings.key_file is None:
        raise ConfigError("http.tls needs cert_file and key_file; `coordctl tls cert create` makes them")
    contents = []
    for name, file in _paths(settings):
        with _as_config_error(f"{name} {file}"):
            contents.append(read_file(file, limits.CERTIFICATE_FILE) if file is not None else b"")
    return _Files(settings, *contents)


def _poll_files(settings: TlsSettings) -> _Files | str:
    """Return the files, or why they can't be read."""
    try:
        for name, file in _paths(settings):
            with _as_config_error(f"{name} {file}"):
                if file is not None and not is_file(file) and exists(file):
                    raise OSError("not a regular file")  # reading a pipe might never end
        return _read_files(settings)
    except ConfigError as error:
        return str(error)


def _require_complete(files: _Files) -> None:
    """Raise ConfigError if a file ends in the first line of a PEM block. OpenSSL would load the
    certificates before it, and only rejects files that end later in a block."""
    for (name, file), content in zip(_paths(files.settings), (files.cert, files.key, files.client_ca), strict=True):
        last_line = content.rstrip().rpartition(b"\n")[2]
        if last_line and _PEM_BEGIN.startswith(last_line[: len(_PEM_BEGIN)]):
            raise ConfigError(f"http.tls.{name} {file} can't be used: the file is truncated")


def _create_context(settings: TlsSettings) -> ssl.SSLContext:
    """Create a context from files that `_read_files` has accepted. Raises: ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    cert, key, ca = settings.cert_file, settings.key_file, settings.client_ca_file
    with _as_config_error(f"cert_file {cert} with key_file {key}"):
        # Without a password, OpenSSL would ask for one on the terminal if the key is encrypted.
        context.load_cert_chain(str(cert), key, password="")
    if ca is not None:
        with _as_config_error(f"client_ca_file {ca}"):
            load_trusted_cas(context, ca)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


@contextmanager
def _as_config_error(what: str) -> Iterator[None]:
    """Turn an error of the block into one that names the setting. Raises: ConfigError."""
    try:
        yield
    except (OSError, ssl.SSLError) as error:
        reason = getattr(error, "reason", "") or getattr(error, "strerror", "") or str(error)
        raise ConfigError(f"http.tls.{what} can't be used: {reason}") from error


# --- expiry -------------------------------------------------------------------------------------------------------------

DAY_S = 86_400
WARN_S = 30 * DAY_S


def _expiry_of(files: _Files) -> float | None:
    """Return when the first of the agent's certificates expires, or the last of the authorities of
    clients: after that, no client can connect. In seconds since 1970, or None if no file says so."""
    ends = _end(files.cert, min), _end(files.client_ca, max)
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


def _names_of(pem: bytes) -> frozenset[str]:
    """Return the names for which the certificate is valid, in lower case. Wildcards stay as they
    are."""
    from cryptography import x509

    try:
        shown = x509.load_pem_x509_certificates(pem)[0]
        alternatives = shown.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return frozenset(name.lower() for name in alternatives.get_values_for_type(x509.DNSName))
    except _unreadable():
        return frozenset()


def _end(pem: bytes, choose: Callable[[list[datetime]], datetime]) -> float | None:
    from cryptography import x509  # most agents have no HTTPS, and start sooner without it

    try:
        ends = [certificate.not_valid_after_utc for certificate in x509.load_pem_x509_certificates(pem)]
    except _unreadable():
        return None
    return choose(ends).timestamp()


def _unreadable() -> tuple[type[Exception], ...]:
    """Return the errors of `cryptography` for missing data, and for files that only OpenSSL accepts."""
    from cryptography import x509

    return (
        ValueError,
        x509.ExtensionNotFound,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    )
