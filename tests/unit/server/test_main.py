"""Tests the startup and exit of the server process."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

BUSY = """
import sys, threading
from coordd.server import main
from coordd.server.runtime.worker_thread import WorkerThread

def run(arguments):
    WorkerThread("helper", lambda: None).run(threading.Event().wait, print, print)
    sys.stdout.write("last words")
    {end}

main.run = run
main.main()
"""


LIMITED = """
import resource
from coordd.server import main
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
main.run(["--config", "nowhere"])
print(resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard))
"""


def test_server_raises_its_file_descriptor_limit() -> None:
    """Each connection needs a descriptor, and the soft limit is usually 1024."""
    process = subprocess.run([sys.executable, "-c", LIMITED], capture_output=True, timeout=60)
    assert process.stdout == b"True\n"


@pytest.mark.parametrize(("end", "code", "error"), [("return 3", 3, b""), ("1 / 0", 1, b"ZeroDivisionError")])
def test_exit_does_not_wait_for_the_worker_thread(end: str, code: int, error: bytes) -> None:
    process = subprocess.run([sys.executable, "-c", BUSY.format(end=end)], capture_output=True, timeout=60)
    assert (process.returncode, process.stdout) == (code, b"last words")
    assert error in process.stderr
