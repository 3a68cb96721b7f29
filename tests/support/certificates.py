"""Certificates, created without the openssl program."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID


def self_sign(certificate: Path, key_file: Path, common_name: str, host: str, *, with_rsa: bool = False) -> None:
    """Write the certificate and its key, valid for this host."""
    key = rsa.generate_private_key(65537, 2048) if with_rsa else ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(datetime.now(UTC) - timedelta(minutes=5))
    builder = builder.not_valid_after(datetime.now(UTC) + timedelta(days=2))
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    certificate.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    form = serialization.PrivateFormat.PKCS8
    key_file.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()))


def issue(path: Path, issuer: Path | None, host: str = "") -> Path:
    """Write a certificate for `host`, or for a CA without one, and return its path. The key is in
    a file with the suffix `.key`. Without an issuer, the certificate is self-signed."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, path.stem)])
    signer = serialization.load_pem_private_key(issuer.with_suffix(".key").read_bytes(), None) if issuer else key
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    issuer_name = x509.load_pem_x509_certificate(issuer.read_bytes()).subject if issuer else name
    builder = x509.CertificateBuilder(issuer_name, name, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(datetime.now(UTC) - timedelta(minutes=5))
    builder = builder.not_valid_after(datetime.now(UTC) + timedelta(days=60))
    builder = builder.add_extension(x509.BasicConstraints(ca=not host, path_length=None), critical=True)
    if host:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    pem = builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    path.write_bytes(pem + (issuer.read_bytes() if issuer and host else b""))
    form = serialization.PrivateFormat.PKCS8
    path.with_suffix(".key").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())
    )
    return path
