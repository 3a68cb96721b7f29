"""What an engine replied during the scenario. A file is JSON, compressed with xz."""

import contextlib
import json
import lzma
import threading
import time
from pathlib import Path
from typing import Any

import msgspec

from coordd_agent.containers import api
from tests.compat.engines.hosts import Engine

DIRECTORY = Path(__file__).parent / "recorded"
Json = dict[str, Any]


class Moment(msgspec.Struct):
    """An event, and the engine's replies straight after it, which may lag behind."""

    at_s: float
    event: Json
    container_id: str
    rows: list[Json] | Json
    """Or an error."""
    inspection: Json
    """Or an error, which has no `Id`."""


class RecordedStep(msgspec.Struct):
    """A step's events, and the replies once DNS was right."""

    title: str
    moments: list[Moment]
    rows: list[Json]
    not_healthy: list[str]
    inspections: dict[str, Json]
    """Of all containers, also the stopped ones."""
    networks: list[Json]
    answers: dict[str, list[tuple[str, int]]]
    """The addresses and ports in DNS, each of which has reached the right container."""


class Recording(msgspec.Struct):
    ping_headers: dict[str, str]
    images: dict[str, Json]
    not_found: Json
    steps: list[RecordedStep]


def load(engine: str) -> Recording:
    return msgspec.json.decode(lzma.decompress((DIRECTORY / f"{engine}.json.xz").read_bytes()), type=Recording)


class Recorder:
    """Sends the agent's requests to a real engine, on connections of its own."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        with engine.open("/_ping") as ping:
            headers = dict(ping.getheaders())
        self._prefix = f"/v{headers['Api-Version']}"
        images = {image["Id"]: self._get(f"/images/{image['Id']}/json") for image in self._get("/images/json")}
        self._recording = Recording(headers, images, self._get("/containers/missing/json"), [])
        self._moments: list[Moment] = []
        self._busy = threading.Lock()
        self.subscribe()

    def subscribe(self) -> None:
        """Record events until the engine stops."""
        events = self._engine.open(self._prefix + api.EVENTS, timeout_s=None)

        def follow() -> None:
            with events, contextlib.suppress(OSError):
                for line in events:
                    with self._busy:
                        self._moments.append(self._moment(json.loads(line)))

        threading.Thread(target=follow, daemon=True).start()

    def _moment(self, event: Json) -> Moment:
        container_id = event["Actor"]["Attributes"].get("container") or event["Actor"]["ID"]
        rows = self._get(api.LIVE_CONTAINERS)
        inspection = self._get(f"/containers/{container_id}/json")
        return Moment(event["timeNano"] / 1e9, event, container_id, rows, inspection)

    def finish_step(self, title: str, answers: dict[str, list[tuple[str, int]]]) -> None:
        time.sleep(1)  # for the last events
        with self._busy:
            moments, self._moments = self._moments, []
        ids = [row["Id"] for row in self._get("/containers/json?all=true")]
        step = RecordedStep(
            title,
            moments,
            self._get(api.LIVE_CONTAINERS),
            [row["Id"] for row in self._get(api.NOT_HEALTHY_CONTAINERS)],
            {key: self._get(f"/containers/{key}/json") for key in ids},
            self._get(api.NETWORKS),
            answers,
        )
        self._recording.steps.append(step)

    def save(self, engine: str) -> None:
        (DIRECTORY / f"{engine}.json.xz").write_bytes(lzma.compress(msgspec.json.encode(self._recording)))

    def _get(self, path: str) -> Any:
        with self._engine.open(self._prefix + path) as response:
            return json.load(response)
