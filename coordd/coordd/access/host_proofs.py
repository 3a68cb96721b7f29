"""What proves that an agent runs on the host that it claims, although its data folder is lost.

A host knows two random values: the id of its installation, and that of its present boot, which a
new container on it knows too. An agent derives a **proof** from each. The catalog has only the
**mark** of each proof, which everybody may read: its hash.
"""

from hashlib import sha256
from pathlib import Path

FIELD = "host_marks"
"""The later field of a node with the marks of its host, divided by blanks."""
SOURCES = (Path("/etc/machine-id"), Path("/proc/sys/kernel/random/boot_id"))
_MIN_LENGTH = 32


def proofs_of_host(sources: tuple[Path, ...] = SOURCES) -> tuple[str, ...]:
    """Return the proofs of this host. They are secrets."""
    found = []
    for path in sources:
        try:
            text = path.read_text("ascii").strip()
        except (OSError, UnicodeDecodeError):
            continue
        if len(text) >= _MIN_LENGTH and len(set(text)) > 2:  # an image may have an empty or invalid id
            found.append(sha256(f"coordd agent on {text}".encode()).hexdigest())
    return tuple(found)


def mark_of(proof: str) -> str:
    return sha256(proof.encode()).hexdigest()
