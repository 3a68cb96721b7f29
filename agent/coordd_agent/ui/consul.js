// Recognizes the names and values that coordd makes up for Consul's clients, so that the views can use coordd's own terms.
// Users may register the same names, so a name alone never decides.

import { onOutage, outage, repeat } from "./reads.js";

/** The service whose instances are the cluster's servers, unless a user has registered a service with this name. */
export const SERVERS_SERVICE = "consul";
export const SERVERS_LABEL = "coordd servers";
/** The id of the check that the leader keeps passing while a node's agent sends heartbeats. */
export const NODE_CHECK = "serfHealth";
export const NODE_CHECK_LABEL = "Agent heartbeat";

// As in `coordd.services.server_instances`.
const CONSUL_VERSION = "1.21.0";
const SERVER_META = "non_voter raft_version read_replica serf_protocol_current serf_protocol_max serf_protocol_min version";

const SERVER_NAMES_EVERY_MS = 10_000;

/** Return whether an instance stands for one of the cluster's servers. */
export const isServer = ({ ID, Service, Meta }) => ID === SERVERS_SERVICE && Service === SERVERS_SERVICE && Meta?.version === CONSUL_VERSION && Object.keys(Meta).sort().join(" ") === SERVER_META;

/** Only a leader updates the servers' statuses, so without one they would keep passing while most servers are down. */
export const serverStatus = (status) => (outage() && status === "passing" ? "unknown" : status);

/** Return whether a response of `/v1/health/service` lists the cluster's servers. */
export const areServers = (entries) => Boolean(entries?.length) && entries.every(({ Service }) => isServer(Service));

export const SERVERS_PATH = `/v1/health/service/${SERVERS_SERVICE}`;

export function checkName({ CheckID, Name, Output }) {
  if (CheckID !== NODE_CHECK || Name !== "Serf Health Status") return Name || CheckID;
  // On a host without an agent, this check reports the server's status.
  return Output?.startsWith("Server ") ? "Server Health Status" : NODE_CHECK_LABEL;
}

/** Return a node's metadata without the Consul version that its agent adds. On a node without an agent, all metadata is the user's. */
export const ownMeta = (meta, hasAgent) => Object.fromEntries(Object.entries(meta ?? {}).filter(([key, value]) => !(hasAgent && key === "consul-version" && value === CONSUL_VERSION)));

/**
 * Return a function that gives an instance its `name`: its id, or "server s1" for a server. The servers' names are polled from the
 * first server on, and `redraw` is called with each response. A token that may not read them gets the ports instead.
 * A server's `status` is corrected with `serverStatus`.
 */
export function instanceNamer(redraw, signal) {
  let servers = null;
  return (instance) => {
    const { Node, Service } = instance;
    if (!isServer(Service)) return { ...instance, name: Service.ID };
    if (!servers) {
      servers = [];
      onOutage(redraw, signal);
      repeat("/v1/coordd/servers", ({ Servers }) => ((servers = Servers), redraw()), () => {}, signal, SERVER_NAMES_EVERY_MS);
    }
    const onPort = servers.filter(({ Address }) => Address.endsWith(`:${Service.Port}`));
    const server = onPort.find(({ Name }) => Name.toLowerCase() === Node.Node.toLowerCase()) ?? onPort.find(({ Address }) => Address.replace(/[[\]]/g, "") === `${Node.Address}:${Service.Port}`);
    return { ...instance, status: serverStatus(instance.status), name: server ? `server ${server.Name}` : `server on port ${Service.Port}` };
  };
}
