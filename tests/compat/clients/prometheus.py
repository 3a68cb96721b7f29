"""Debian's Prometheus: it scrapes the agent and the servers, and discovers targets by HTTP, SRV records and the
catalog.

It resolves names only through resolv.conf, on port 53. That part therefore needs root, for a private resolv.conf.
"""

import contextlib
import json
import os
import socket
import subprocess
import tempfile
import threading
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.support.mounts import with_name_server
from tests.support.packages import debian_program
from tests.support.ports import own_ports
from tests.support.waiting import wait_for

__all__ = ["run", "run_catalog"]


CONFIGURATION = """
global: {scrape_interval: 1s}
scrape_configs:
  - job_name: agent
    static_configs: [{targets: ["AGENT"]}]
  - job_name: servers
    metrics_path: /metrics/servers
    static_configs: [{targets: ["AGENT"]}]
  - job_name: services
    http_sd_configs: [{url: "http://AGENT/v1/coordd/http_sd?service=web&tag=metrics", refresh_interval: 1s}]
    relabel_configs: [{source_labels: [__meta_consul_service], target_label: service}]
"""
NAMES_CONFIGURATION = """
  - job_name: names
    dns_sd_configs: [{names: [web.service.consul], refresh_interval: 1s}]
"""
EXPECTED = {("agent", "up", ""), ("servers", "up", ""), ("services", "up", "web")}
NAME_SERVER = "127.0.0.79"

WITH_CATALOG = "bullseye"
"""The last Debian whose Prometheus has `consul_sd_configs`."""
CATALOG_CONFIGURATION = """
scrape_configs:
  - job_name: open
    consul_sd_configs: [{server: "OPEN", tags: [metrics], refresh_interval: 1s}]
    relabel_configs: &each_instance [{source_labels: [__meta_consul_service_id], target_label: instance}]
  - job_name: guarded
    consul_sd_configs: [{server: "GUARDED", tags: [metrics], refresh_interval: 1s, token: TOKEN}]
    relabel_configs: *each_instance
"""
TOKEN = "6f5c1e5e-5b0b-4d4e-9d3c-0a4c5f3a7f10"
CATALOG_LABELS = (
    "job",
    "__meta_consul_service_id",
    "__meta_consul_health",
    "__meta_consul_tags",
    "__meta_consul_service_metadata_team",
)


def targets(address: str) -> list[dict[str, Any]]:
    try:
        with urllib.request.urlopen(f"http://{address}/api/v1/targets", timeout=5) as reply:
            active: list[dict[str, Any]] = json.load(reply)["data"]["activeTargets"]
    except OSError:
        return []
    return active


def scraped(address: str) -> set[tuple[str, ...]]:
    """Return the job, health and service of each target."""
    return {
        (target["scrapePool"], target["health"], target["labels"].get("service", "")) for target in targets(address)
    }


def discovered(address: str) -> set[tuple[str, ...]]:
    return {tuple(target["discoveredLabels"].get(label, "") for label in CATALOG_LABELS) for target in targets(address)}


@contextmanager
def name_server(port: int) -> Iterator[None]:
    """Forward DNS queries from port 53 to a local port."""

    def pass_on() -> None:
        while True:
            question, asker = server.recvfrom(512)
            if not question:
                return
            with socket.socket(type=socket.SOCK_DGRAM) as way:
                way.settimeout(5)
                way.sendto(question, ("127.0.0.1", port))
                with contextlib.suppress(TimeoutError):
                    server.sendto(way.recv(4096), asker)

    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((NAME_SERVER, 53))
        thread = threading.Thread(target=pass_on, daemon=True)
        thread.start()
        yield
        server.sendto(b"", (NAME_SERVER, 53))
        thread.join()


@contextmanager
def prometheus(binary: Path, settings: str, directory: Path, before: Sequence[str] = ()) -> Iterator[str]:
    """Run Prometheus, and yield its address."""
    file = directory / "prometheus.yml"
    file.write_text(settings)
    address = f"127.0.0.1:{own_ports(1)[0]}"
    options = [f"--config.file={file}", f"--storage.tsdb.path={directory}/data", f"--web.listen-address={address}"]
    process = subprocess.Popen([*before, binary, *options], stderr=subprocess.DEVNULL)
    try:
        yield address
    finally:
        process.terminate()
        process.wait()


def run() -> bool:
    names = os.geteuid() == 0
    expected = EXPECTED | ({("names", "up", "")} if names else set())
    text = CONFIGURATION + (NAMES_CONFIGURATION if names else "")
    with Dev(environment=suite_environment()) as dev, tempfile.TemporaryDirectory() as directory:
        service = {"Name": "web", "Address": "127.0.0.1", "Port": dev.http_port, "Tags": ["metrics"]}
        dev.ask("PUT", "agent/service/register", service)
        own_names = with_name_server(NAME_SERVER, Path(directory) / "resolv.conf") if names else []
        settings = text.replace("AGENT", f"127.0.0.1:{dev.http_port}")
        with (
            name_server(dev.dns_port) if names else contextlib.nullcontext(),
            prometheus(debian_program("prometheus"), settings, Path(directory), own_names) as address,
        ):
            wait_for(lambda: scraped(address) == expected, f"the targets {expected}")
    return True


def run_catalog() -> bool:
    """Check discovery with and without access control: two instances appear, then one fails and the other is deregistered."""
    binary = debian_program("prometheus", WITH_CATALOG)
    with (
        Dev(environment=suite_environment()) as open_to_all,
        Dev(token=TOKEN, environment=suite_environment()) as guarded,
        tempfile.TemporaryDirectory() as directory,
    ):
        agents = {"open": open_to_all, "guarded": guarded}
        settings = CATALOG_CONFIGURATION.replace("TOKEN", TOKEN)
        for job, agent in agents.items():
            settings = settings.replace(job.upper(), f"127.0.0.1:{agent.http_port}")
            service = {"Name": "web", "Port": agent.http_port, "Tags": ["metrics", "v2"], "Meta": {"team": "core"}}
            for name in ("a", "b"):
                check = {"CheckID": name, "TTL": "1h", "Status": "passing"}
                agent.ask("PUT", "agent/service/register", {**service, "ID": name, "Check": check})

        with prometheus(binary, settings, Path(directory)) as address:
            labels = ("passing", ",metrics,v2,", "core")
            both = {(job, name, *labels) for job in agents for name in ("a", "b")}
            wait_for(lambda: discovered(address) == both, f"the targets {both}")
            for agent in agents.values():
                agent.ask("PUT", "agent/check/fail/a")
                agent.ask("PUT", "agent/service/deregister/b")
            failed = {(job, "a", "critical", *labels[1:]) for job in agents}
            wait_for(lambda: discovered(address) == failed, f"the targets {failed}")
    return True
