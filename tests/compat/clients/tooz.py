"""OpenStack's tooz (`consul://` and `etcd3+http://`) with the coordination suite of its source distribution."""

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import run_pytest, suite_environment
from tests.support.packages import environment, source
from tests.support.ports import own_ports

__all__ = ["run"]

VERSION = "8.1.0"


def run() -> bool:
    python = environment(
        "tooz",
        f"tooz[consul,etcd3gw]=={VERSION}",
        *("setuptools<81", "pytest", "pytest-timeout", "testtools", "fixtures", "ddt"),
    )
    directory = source(python, "tooz", VERSION)
    options = ["-c", "/dev/null", "--rootdir", ".", "tooz/tests/test_coordination.py"]
    (port,) = own_ports(1)
    with Dev("--etcd-port", str(port), environment=suite_environment()) as dev:
        urls = f"consul://127.0.0.1:{dev.http_port}", f"etcd3+http://127.0.0.1:{port}"
        return all(run_pytest(python, directory, options, TOOZ_TEST_URL=url) for url in urls)
