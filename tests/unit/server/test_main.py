"""How the process begins and ends."""

import subprocess
import sys

import pytest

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
_, most = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (most - 1, most))
main.run(["--config", "nowhere"])
print(resource.getrlimit(resource.RLIMIT_NOFILE) == (most, most))
"""


def test_it_takes_all_file_descriptors_that_it_may_have() -> None:
    """Each connection needs one, and usually a process begins with 1024."""
    ended = subprocess.run([sys.executable, "-c", LIMITED], capture_output=True, timeout=60)
    assert ended.stdout == b"True\n"


@pytest.mark.parametrize(("end", "code", "error"), [("return 3", 3, b""), ("1 / 0", 1, b"ZeroDivisionError")])
def test_it_waits_for_no_work_on_the_helper_thread(end: str, code: int, error: bytes) -> None:
    ended = subprocess.run([sys.executable, "-c", BUSY.format(end=end)], capture_output=True, timeout=60)
    assert (ended.returncode, ended.stdout) == (code, b"last words")
    assert error in ended.stderr
