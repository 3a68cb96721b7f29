"""Encrypted copies of tokens' secrets, which only a management token can decrypt.

Consul shows the secret of every token to administrators, but whoever steals a file with the
cluster's state must not get them. So every secret is encrypted with a random key of the cluster.
That key is stored once for each management token, encrypted with that token's secret. Tokens of the
first version have only a hash, so their secrets can't be shown.
"""

import hashlib
import hmac
import secrets
from base64 import b64decode, b64encode

from coordd.messages.acl import AclStart

_NONCE_BYTES = 12
_KEY = b"coordd key of sealed secrets"


def new_key() -> bytes:
    return secrets.token_bytes(32)


def hash_of(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def fingerprint_of(secret_hash: bytes) -> str:
    """Return a digest that recognizes a secret, and from which the stored hash can't be derived."""
    return hashlib.sha256(b"fingerprint" + secret_hash).hexdigest()[:16]


def first_token(accessor: str, secret: str, description: str) -> AclStart:
    """Return the command that creates the first management token, and with it the cluster's key."""
    key = new_key()
    sealed = seal_secret(key, accessor, secret)
    return AclStart(accessor, hash_of(secret), description, sealed, seal_key(key, secret))


def seal_secret(key: bytes, accessor: str, secret: str) -> str:
    """Encrypt a token's secret, bound to the accessor so that it can't be moved to another
    token."""
    return _seal(key, secret.encode(), accessor.encode())


def unseal_secret(key: bytes, accessor: str, sealed: str) -> str:
    """Decrypt a token's secret. Returns "" if the key is wrong."""
    return _unseal(key, sealed, accessor.encode()).decode()


def seal_key(key: bytes, secret: str) -> str:
    """Encrypt the cluster's key with the secret of a management token."""
    return _seal(_derived(secret), key, _KEY)


def unseal_key(sealed: str, secret: str) -> bytes:
    """Decrypt the cluster's key. Returns b"" if it was encrypted for another token."""
    return _unseal(_derived(secret), sealed, _KEY)


def _derived(secret: str) -> bytes:
    """Derive an encryption key from a secret. It must differ from the SHA-256 in the state, which a
    thief could read."""
    return hmac.digest(secret.encode(), _KEY, "sha256")


def _seal(key: bytes, content: bytes, about: bytes) -> str:
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

    nonce = secrets.token_bytes(_NONCE_BYTES)
    return b64encode(nonce + ChaCha20Poly1305(key).encrypt(nonce, content, about)).decode()


def _unseal(key: bytes, sealed: str, about: bytes) -> bytes:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

    try:
        packed = b64decode(sealed)
        return ChaCha20Poly1305(key).decrypt(packed[:_NONCE_BYTES], packed[_NONCE_BYTES:], about)
    except InvalidTag, ValueError:
        return b""
