"""A real Prometheus with the manual's scrape jobs and the shipped rules, whose durations are scaled down."""

import json
import os
import re
import shutil
import urllib.error
import urllib.request
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlencode

from coordd.processes.children import Daemon
from tests.support.agents import AgentProcess
from tests.support.monitoring import rules
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

JOBS = {"coordd-agent": "/metrics", "coordd-servers": "/metrics/servers", "coordd-services": "/metrics/services"}
_SCRAPE_INTERVAL = "2s"
"""It limits a scrape's timeout, and an agent waits a second for a server that is down."""


def _scaled(rule: str, *, keep_firing: bool, look_back: bool) -> str:
    rule = re.sub(r"(?<= )for: \w+", "for: 1s", rule)
    rule = re.sub(r"keep_firing_for: \w+", f"keep_firing_for: {'1h' if keep_firing else '0s'}", rule)
    rule = rule.replace("< 1073741824", "< 1").replace("oldest_seconds > 30", "oldest_seconds > 3")
    return rule if look_back else re.sub(r"(\[|offset )\d+[mhd]", r"\g<1>1s", rule).replace("< 3600", "< 1")


class Prometheus:
    """Scrapes the agents of each cluster during a `with` block."""

    def __init__(self, directory: Path, clusters: Mapping[str, Sequence[AgentProcess]]) -> None:
        directory.mkdir()
        self._rules, config = directory / "rules.yml", directory / "prometheus.yml"
        self._address = f"127.0.0.1:{own_ports(1)[0]}"
        targets = [
            {"targets": [agent.http.removeprefix("http://") for agent in agents], "labels": {"cluster": cluster}}
            for cluster, agents in clusters.items()
        ]
        settings = {
            "global": {"scrape_interval": _SCRAPE_INTERVAL, "evaluation_interval": "1s"},
            "rule_files": [str(self._rules)],
            "scrape_configs": [
                {"job_name": job, "metrics_path": path, "static_configs": targets} for job, path in JOBS.items()
            ],
        }
        config.write_text(json.dumps(settings))
        self._write_rules((), ())
        options = [f"--config.file={config}", f"--storage.tsdb.path={directory}/data", "--log.level=warn"]
        options += [f"--web.listen-address={self._address}", "--web.enable-lifecycle"]
        command = [str(shutil.which("prometheus")), *options]
        self._daemon = Daemon.start("prometheus", command, directory / "log", os.environ)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._daemon.kill()

    def load_rules(self, *, keep_firing: Collection[str] = (), look_back: Collection[str] = ()) -> None:
        """Reload the rules. Alerts keep their state.

        A test changes durations instead of waiting for them, so nothing depends on the machine's speed.

        Args:
            keep_firing: the alerts whose `keep_firing_for` is longer than any test. It is 0 for the others.
            look_back: the alerts that keep their ranges, such as `[1h]`. The others see only the present.
        """
        self._write_rules(keep_firing, look_back)
        urllib.request.urlopen(f"http://{self._address}/-/reload", b"", timeout=TIMEOUT_S).close()

    def query(self, expression: str) -> list[dict[str, Any]]:
        data = wait_for(lambda: self._get(f"query?{urlencode({'query': expression})}"), "Prometheus to start")
        return list(data["result"])

    def firing(self) -> list[dict[str, str]]:
        """Return the labels of the firing alerts, once every rule has been evaluated since the last reload."""

        def evaluated() -> list[dict[str, Any]] | None:
            loaded = [rule for group in self._get("rules").get("groups", ()) for rule in group["rules"]]
            assert [rule["lastError"] for rule in loaded if rule["health"] == "err"] == []
            return loaded if all(rule["health"] == "ok" for rule in loaded) else None

        alerts = [alert for rule in wait_for(evaluated, "an evaluation of the rules") for alert in rule["alerts"]]
        assert not any("error expanding template" in str(alert["annotations"]) for alert in alerts), alerts
        return [alert["labels"] for alert in alerts if alert["state"] == "firing"]

    def _write_rules(self, keep_firing: Collection[str], look_back: Collection[str]) -> None:
        text = "groups:\n  - name: coordd\n    rules:\n      "
        for name, rule in rules().items():
            text += f"- alert: {name}\n" + _scaled(rule, keep_firing=name in keep_firing, look_back=name in look_back)
        self._rules.write_text(text)

    def _get(self, path: str) -> dict[str, Any]:
        """Return the response's data, or nothing while Prometheus starts."""
        assert self._daemon.alive, self._daemon.lines()
        try:
            with urllib.request.urlopen(f"http://{self._address}/api/v1/{path}", timeout=TIMEOUT_S) as response:
                return dict(json.load(response)["data"])
        except urllib.error.HTTPError as error:
            with error:
                if error.code != 503:
                    raise AssertionError(error.read()) from error
        except urllib.error.URLError:
            pass
        return {}
