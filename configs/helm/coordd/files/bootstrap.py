"""Wait until the servers have a cluster, or bootstrap one: bootstrap.py [MARKER TOKEN_FILE]

COORD_SERVERS names the servers. With the arguments, the script requests a bootstrap, unless the file MARKER shows that
the release has had a cluster before. TOKEN_FILE has the management token, and is missing without access control.

The script has no deadline, because the servers may wait long for their image or their volumes.
"""

import subprocess
import sys
import time
from pathlib import Path

from coordd.client import Client
from coordd.errors import CoorddError

RETRY_S = 1


def has_cluster() -> bool:
    try:
        with Client.from_environment() as client:
            return bool(client.servers().cluster_id)
    except CoorddError as error:
        sys.stderr.write(f"waiting for the servers: {error}\n")
        return False


def request_bootstrap(token_file: Path) -> bool:
    """Return whether the bootstrap has succeeded. The servers refuse it if any of them knows of a cluster."""
    token = ["--token-file", str(token_file)] if token_file.exists() else []
    return not subprocess.run(["coordctl", *token, "operator", "raft", "bootstrap"], check=False).returncode


def bootstrap(marker: str, token_file: str) -> None:
    while not Path(marker).exists():
        if request_bootstrap(Path(token_file)) or has_cluster():
            return
        time.sleep(RETRY_S)
    sys.stderr.write("this release has had a cluster, so the job bootstraps no other one\n")


def await_cluster() -> None:
    while not has_cluster():
        time.sleep(RETRY_S)


if __name__ == "__main__":
    if sys.argv[1:]:
        bootstrap(*sys.argv[1:])
    else:
        await_cluster()
