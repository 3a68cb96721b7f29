"""Lets an agent that lost its data directory prove that it still runs on the same host.

A host has two random values: its machine id, and its boot id, which a new container on the host
also sees. An agent derives a secret **proof** from each. The catalog stores only each proof's hash,
the publicly readable **mark**.
"""

from hashlib import sha256
from pathlib import Path

from coordd import limits
from coordd.limits.reader import read_file

FIELD = "host_marks"
"""The node extension field that holds the host's marks, separated by spaces."""
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
SOURCES = (Path("/etc/machine-id"), BOOT_ID)
_MIN_LENGTH = 32


def proofs_of_host(sources: tuple[Path, ...] = SOURCES) -> tuple[str, ...]:
    """Return the proofs of this host. They are secrets."""
    proofs = []
    for path in sources:
        try:
            text = read_file(path, limits.CREDENTIAL_FILE).decode("ascii").strip()
        except OSError, UnicodeDecodeError:
            continue
        if len(text) >= _MIN_LENGTH and len(set(text)) > 2:  # an image may have an empty or invalid id
            proofs.append(sha256(f"coordd agent on {text}".encode()).hexdigest())
    return tuple(proofs)


def mark_of(proof: str) -> str:
    return sha256(proof.encode()).hexdigest()
