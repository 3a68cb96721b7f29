"""Create a certificate authority, and certificates for the agents' HTTPS API."""

import ipaddress
import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from coordd import limits
from coordd.errors import ConfigError
from coordd.limits.reader import read_file
from coordd.settings.formats import is_ip
from coordd_cli.core.files import write_new

_HOST = re.compile(r"(\*\.)?[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?(\.[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?)*")
_CLOCKS_DIFFER = timedelta(minutes=5)


class Written(NamedTuple):
    certificate: Path
    key: Path


def create_authority(directory: Path, name: str, days: float) -> Written:
    """Create a CA certificate and key. Raises: ConfigError, for example if they already exist."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(name)
    builder = _builder(subject, subject, key, days).add_extension(x509.BasicConstraints(ca=True, path_length=0), True)
    builder = builder.add_extension(_usage(signs=True), True)
    return _write(directory, "ca", builder.sign(key, hashes.SHA256()), key)


def create_certificate(
    authority: Written,
    directory: Path,
    name: str,
    days: float,
    names: Sequence[str],
    addresses: Sequence[str],
    *,
    client: bool,
) -> Written:
    """Make a certificate for a client, or for a server with these names. Raises: ConfigError."""
    if "/" in name or not name.isprintable() or not name.strip("."):
        raise ConfigError(f"{name!a} can't be the name of the files")
    if invalid := [host for host in names if not _HOST.fullmatch(host) and not is_ip(host)]:
        raise ConfigError(f"{invalid[0]!a} is not a valid host name, such as web1.example.com or *.example.com")
    # Clients never compare an IP address with a certificate's DNS names.
    addresses = list(dict.fromkeys([*addresses, *filter(is_ip, names)]))
    try:
        issuer = x509.load_pem_x509_certificate(read_file(authority.certificate, limits.CERTIFICATE_FILE))
        signing = serialization.load_pem_private_key(read_file(authority.key, limits.CERTIFICATE_FILE), None)
        alt_names: list[x509.GeneralName] = [x509.DNSName(host) for host in names if _HOST.fullmatch(host)]
        alt_names += [x509.IPAddress(ipaddress.ip_address(address)) for address in addresses]
    except OSError as error:
        raise ConfigError(
            f"{error.filename} can't be read: {error.strerror}; `coordctl tls ca create` comes first"
        ) from error
    except (ValueError, TypeError) as error:
        raise ConfigError(f"can't create the certificate: {error}") from error
    if not isinstance(signing, ec.EllipticCurvePrivateKey):
        raise ConfigError(f"{authority.key} is not a key from `coordctl tls ca create`")
    key = ec.generate_private_key(ec.SECP256R1())
    purpose = ExtendedKeyUsageOID.CLIENT_AUTH if client else ExtendedKeyUsageOID.SERVER_AUTH
    builder = _builder(_subject(name), issuer.subject, key, days)
    builder = (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), True)
        .add_extension(_usage(signs=False), True)
        .add_extension(x509.ExtendedKeyUsage([purpose]), False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing.public_key()), False)
    )
    if alt_names:
        builder = builder.add_extension(x509.SubjectAlternativeName(alt_names), False)
    return _write(directory, name, builder.sign(signing, hashes.SHA256()), key)


def _subject(name: str) -> x509.Name:
    try:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    except ValueError as error:
        raise ConfigError(
            f"invalid certificate name {name!a}: expected 1 to 64 bytes; pass a longer host name with --dns"
        ) from error


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: float
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCKS_DIFFER)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    )


def _usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        key_cert_sign=signs,
        crl_sign=signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _write(directory: Path, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Written:
    written = Written(directory / f"{name}.pem", directory / f"{name}-key.pem")
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    path = written.key
    try:
        write_new(path, private, 0o600)
        path = written.certificate
        try:
            write_new(path, certificate.public_bytes(serialization.Encoding.PEM), 0o644)
        except OSError:
            written.key.unlink()  # it would be mistaken for the key of the existing certificate
            raise
    except OSError as error:
        raise ConfigError(f"{path} can't be made: {error.strerror}") from error
    return written
