"""/v1/coordd/datacenters: joined datacenters, Raft groups and mirrored prefixes, for the web UI.

Listing names needs no permission. The servers return only mirrors whose prefix the token may read.
The reason why a datacenter is unreachable requires operator:read, because it contains server
addresses.
"""

import time

from coordd.messages.datacenter import DatacenterInfo, Datacenters, DatacentersRequest
from coordd.messages.groups import Groups, ListGroups
from coordd.messages.mirror import ListCopies, MirrorInfo, Mirrors
from coordd_agent.consul.endpoint import Answer, Endpoint, Json, Request


async def _datacenters(request: Request) -> Answer:
    joined = (await request.cluster.ask(DatacentersRequest(groups=True), Datacenters)).joined
    if not joined:
        return Answer({"Datacenters": [], "Copies": []})
    groups = {group.name for group in (await request.cluster.find(ListGroups(), Groups)).groups}
    copies = (await request.cluster.find(ListCopies(), Mirrors)).copies
    is_operator = (await request.cluster.authorizer()).allows("operator", "", "read")
    return Answer(
        {
            "Datacenters": [
                _datacenter(datacenter, is_operator) | {"Group": datacenter.name in groups} for datacenter in joined
            ],
            "Copies": [_copy(mirror) for mirror in copies],
        }
    )


def _datacenter(datacenter: DatacenterInfo, is_operator: bool) -> dict[str, Json]:
    return {
        "Name": datacenter.name,
        "Reached": datacenter.up,
        "Fault": datacenter.fault if is_operator else "",
        "RoundTripMs": round(datacenter.round_trip_us / 1000, 1) if datacenter.round_trip_us else None,
        "ContactMs": datacenter.contact_ms,
    }


def _copy(mirror: MirrorInfo) -> Json:
    return {
        "Prefix": mirror.prefix,
        "Datacenter": mirror.datacenter,
        "InCharge": mirror.in_charge,
        "State": mirror.state,
        "Fails": bool(mirror.stopped or mirror.trouble),
        "ContactMs": int(max(0.0, time.time() * 1000 - mirror.heard_at / 1e6)) if mirror.heard_at else -1,
    }


ENDPOINTS = (
    Endpoint(
        "GET", "/v1/coordd/datacenters", _datacenters, "Joined datacenters, Raft groups and their mirrors", cache="none"
    ),
)
