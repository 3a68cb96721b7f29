"""/v1/coordinate: network coordinates, which estimate the round-trip time between any two nodes."""

import msgspec

from coordd.messages.command import UpdateCoordinates
from coordd.messages.coordinate import ORIGIN, Coordinate, coordinate_problem
from coordd.messages.query import Coordinates, ListCoordinates
from coordd.services.server_instances import SERVERS
from coordd_agent.consul.endpoint import ABSENT, Access, Answer, Endpoint, Json, Read, Request
from coordd_agent.consul.schemas import DatacenterCoordinates, NodeCoordinate, Place
from coordd_agent.consul.services.server_service import entries
from coordd_agent.httpserver.errors import HttpError


class _Update(msgspec.Struct, rename="pascal"):
    datacenter: str = ""
    node: str = ""
    segment: str = ""
    partition: str = ""
    coord: Place | None = None
    token: str = ""


def _shown(result: Coordinates) -> list[Json]:
    return [_document(node, coordinate) for node, coordinate in result.nodes]


def _document(node: str, coordinate: Coordinate) -> Json:
    return {"Node": node, "Segment": "", "Coord": coord(coordinate)}


def coord(coordinate: Coordinate) -> Place:
    return Place(coordinate.vector, coordinate.error, coordinate.adjustment, coordinate.height)


def _in_segment(request: Request, result: Coordinates) -> list[Json]:
    """Return all coordinates for the network segment without a name. There is no other segment."""
    return _shown(result) if not request.first("segment") else []


def _nodes(request: Request) -> Read[list[NodeCoordinate]]:
    return Read(ListCoordinates(), lambda result: _in_segment(request, result))


def _node(request: Request) -> Read[list[NodeCoordinate]]:
    if not (name := request.arguments["node"]):
        raise HttpError(404, "")
    return Read(ListCoordinates(name), lambda result: _in_segment(request, result) or ABSENT)


async def _datacenters(request: Request) -> Answer[list[DatacenterCoordinates]]:
    """Return this datacenter alone, with the coordinates of the nodes on which its servers run."""
    known = dict((await request.cluster.find(ListCoordinates(), Coordinates)).nodes)
    nodes = [entry.node.node for entry in await entries(request, SERVERS)]
    shown = [_document(node, known.get(node, ORIGIN)) for node in nodes]
    return Answer([{"Datacenter": request.agent.datacenter, "AreaID": "wan", "Coordinates": shown}])


async def _update(request: Request) -> Answer[bytes]:
    payload = request.decoded(_Update)
    request = await request.at(payload.datacenter)
    place = payload.coord or Place()
    coordinate = Coordinate(place.vec, place.error, place.adjustment, place.height)
    if problem := coordinate_problem(coordinate):
        raise HttpError(500, problem)  # as Consul has it
    await request.cluster.write(UpdateCoordinates(((payload.node, coordinate),)))
    return Answer(content_type="")


ENDPOINTS = (
    Endpoint("GET", "/v1/coordinate/nodes", _nodes, "Coordinates of all nodes"),
    Endpoint(
        "GET", "/v1/coordinate/node/{node}", _node, "Coordinates of one node", Access("cluster", "node", named="node")
    ),
    Endpoint(
        "GET", "/v1/coordinate/datacenters", _datacenters, "Coordinates of this datacenter's servers", general=False
    ),
    Endpoint("PUT", "/v1/coordinate/update", _update, "Set a node's coordinates", takes=_Update),
)
