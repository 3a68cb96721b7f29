"""An application on an agent's host, which writes keys with etcd's API and resolves `web` until it is killed.

It runs with the host's Python, in a directory with `report.token`. It appends each acknowledged write to the file
`writes`, and the outcome of each DNS query to `answers`.
"""

import base64
import contextlib
import itertools
import json
import socket
import threading
import time
import urllib.request
from pathlib import Path

ETCD = "127.0.0.1:2379"
_QUERY = b"\0\1\1\0\0\1\0\0\0\0\0\0\3web\7service\5coord\0\0\1\0\1"
_INTERVAL_S, _TIMEOUT_S = 0.2, 60.0


def write() -> None:
    headers = {"Authorization": Path("report.token").read_text().strip()}
    with open("writes", "a", buffering=1) as log:
        for number in itertools.count():
            key = f"report/w{number:06}"
            body = json.dumps({"key": base64.b64encode(key.encode()).decode()}).encode()
            request = urllib.request.Request(f"http://{ETCD}/v3/kv/put", body, headers)
            with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=_TIMEOUT_S) as response:
                print(json.dumps([key, int(json.load(response)["header"]["revision"]), time.time()]), file=log)
            time.sleep(_INTERVAL_S)


def resolve() -> str:
    """Return the address in an answer with one record, or else the response or the error."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(_TIMEOUT_S)
        try:
            udp.connect(("127.0.0.1", 8600))
            udp.send(_QUERY)
            response = udp.recv(512)
        except OSError as error:
            return repr(error)
    return socket.inet_ntoa(response[-4:]) if response[6:12] == b"\0\1\0\0\0\0" else response.hex()


if __name__ == "__main__":
    threading.Thread(target=write, daemon=True).start()
    with open("answers", "a", buffering=1) as answers:
        while True:
            print(resolve(), file=answers)
            time.sleep(_INTERVAL_S)
