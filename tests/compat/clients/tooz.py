"""OpenStack's tooz (`consul://` and `etcd3+http://`) with the coordination suite of its source distribution."""

import sys
from pathlib import Path

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import run_pytest, suite_environment
from tests.support.packages import DEBIAN_PYTHON, libraries, source
from tests.support.ports import own_ports

__all__ = ["run"]

VERSION = "8.1.0"
"""tooz 9.2 has no Consul driver. This release fails on Python 3.15, so it runs on Debian's interpreter."""


def run() -> bool:
    installed = libraries(
        "tooz-libraries",
        f"tooz[consul,etcd3gw]=={VERSION}",
        *("setuptools<81", "pytest", "pytest-timeout", "testtools", "fixtures", "ddt"),
    )
    directory = source(Path(sys.executable), "tooz", VERSION)
    options = ["-c", "/dev/null", "--rootdir", ".", "tooz/tests/test_coordination.py"]
    (port,) = own_ports(1)
    with Dev("--etcd-port", str(port), environment=suite_environment()) as dev:
        urls = f"consul://127.0.0.1:{dev.http_port}", f"etcd3+http://127.0.0.1:{port}"
        return all(
            run_pytest(DEBIAN_PYTHON, directory, options, PYTHONPATH=str(installed), TOOZ_TEST_URL=url) for url in urls
        )
