"""Describes this host's memory, CPUs and disks, for `/v1/agent/host`."""

import platform
import socket
import time

import psutil

from coordd_agent.consul.host.schemas import Host


def describe_host() -> Host:
    memory, disk, boot = psutil.virtual_memory(), psutil.disk_usage("/"), int(psutil.boot_time())
    system = platform.uname()
    return {
        "Memory": {
            "total": memory.total,
            "available": memory.available,
            "used": memory.used,
            "usedPercent": memory.percent,
            "free": memory.free,
        },
        "CPU": [
            {"cpu": number, "cores": 1, "modelName": system.processor} for number in range(psutil.cpu_count() or 1)
        ],
        "Host": {
            "hostname": socket.gethostname(),
            "uptime": int(time.time()) - boot,
            "bootTime": boot,
            "procs": len(psutil.pids()),
            "os": system.system.lower(),
            "kernelVersion": system.release,
            "kernelArch": system.machine,
        },
        "Disk": {"path": "/", "total": disk.total, "free": disk.free, "used": disk.used, "usedPercent": disk.percent},
        "CollectionTime": time.time_ns(),
        "Errors": None,
    }
