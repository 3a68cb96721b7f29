# docs/kubernetes.md explains how to install, upgrade, back up and recover.

# The image that you have built and pushed, with its tag (docs/containers.md). Without it the chart renders the
# placeholder `coordd`.
image: ""
imagePullPolicy: ""
imagePullSecrets: []

# Objects are named after the release, or RELEASE-nameOverride, or fullnameOverride. This is NAME below.
# Set them before the installation: another name means other volumes and Secrets, and so a new, empty cluster.
nameOverride: ""
fullnameOverride: ""
# For all objects, apart from the servers' volume claims. Pods get only the labels.
commonLabels: {}
commonAnnotations: {}

clusterName: main
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
# The public key of the existing Secret NAME, from `coordctl keygen cluster`. With it, only the servers' nodes get that
# Secret. Without it, the jobs and an init container of each agent mount the Secret to compute the key.
clusterKey: ""

# The user and group of all pods. The group is also their fsGroup. Set them before the installation, because existing
# files keep their owner. Only a DaemonSet's init container runs as root, to give this user the node's directory.
user:
  uid: 8310
  gid: 8310
  # Leave both to a platform that assigns runAsUser and fsGroup, as OpenShift does. Requires agents.kind=Deployment.
  unset: false

secrets:
  # Generate the Secrets that do not exist yet. Helm never changes or deletes them afterwards.
  # `helm template` and Argo CD can't see which exist, so they require false: create the Secrets yourself.
  create: true

servers:
  # Remove servers from the cluster before you lower this number.
  replicas: 3
  # Start the pods without their servers, for `coordctl operator recover`.
  stopped: false
  # Servers are always spread evenly over the nodes, and over zones if possible. `required` never puts two on one node.
  antiAffinity: preferred
  # Where only two nodes may run servers, use ScheduleAnyway.
  whenUnsatisfiable: DoNotSchedule
  # Whether the spread counts tainted nodes. With Ignore it does: a server waits for its drained node instead of joining
  # another server, but more servers than nodes can't be scheduled if the control plane is tainted. With Honor it does not.
  # If empty, a new installation with more than three servers gets Honor, and an existing one keeps its policy.
  nodeTaintsPolicy: ""
  # Kubernetes can't change these two after the installation.
  storage: 4Gi
  storageClass: ""
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 1Gi}
  # Settings as variables (docs/environment.md), such as COORDD_LOG_FORMAT: json
  env: {}
  # These two also apply to the jobs.
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  extraVolumes: []
  extraVolumeMounts: []

agents:
  # A DaemonSet serves everything, but needs a namespace that permits hostPath volumes and a root init container.
  # A Deployment meets the `restricted` Pod Security Standard. It serves keys, locks and queries, but keeps no registrations.
  kind: DaemonSet
  # Only for a Deployment.
  replicas: 2
  # Present the token in the Secret NAME-agent. It has no effect until access control is on.
  useToken: true
  # Only for a DaemonSet: the agent's directory on each node; by default /var/lib/coordd-agent.NAMESPACE.NAME
  hostPath: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
  # Only for a DaemonSet: the resources of the init container that prepares the agent's directory.
  initResources: {}
  # Settings as variables, such as COORDD_AGENT_LOG_FORMAT: json
  env: {}
  nodeSelector: {}
  # A DaemonSet also runs on nodes of the control plane. A Deployment ignores this entry, which would defeat a drain.
  tolerations: [{operator: Exists, effect: NoSchedule}]
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  extraVolumes: []
  extraVolumeMounts: []
  # Of the Service NAME-agent, which has Consul's API.
  serviceAnnotations: {}

anyAgent:
  # Of the Service NAME-any-agent, which reaches all agents, so that locks outlast the replacement of an agent's pod.
  serviceAnnotations: {}

dns:
  # A fixed address for the Service NAME-dns, so that the cluster DNS still finds it after a reinstallation.
  # Kubernetes can't change the address of an existing Service.
  clusterIP: ""

etcd:
  # Serve etcd's API at NAME-etcd:2379.
  enabled: false
  serviceAnnotations: {}

tls:
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. With it, Consul's API is at
  # https://NAME-agent:8501, and etcd's API requires TLS. The agents follow a renewal without a restart.
  secretName: ""
  # Close port 8500. Set it to false while clients move to HTTPS.
  httpsOnly: true
  # Require a client certificate that ca.crt has signed.
  verifyClients: false

acl:
  # Required. True enables access control, with the management token in the Secret NAME-management. A new cluster has it
  # from its first request. With false, every pod may read and change everything in a new cluster. Setting this to false
  # later, or rolling back, leaves access control on in the existing cluster.
  # enabled: true

  # For requests that no rule matches. In a cluster that is in use, start with `allow`.
  defaultPolicy: deny

upgradeCheck:
  # Refuse an upgrade that could cost the quorum. `helm upgrade --no-hooks` skips the check once, but also the Secrets,
  # the tokens and the default policy: upgrade again afterwards.
  enabled: true

backup:
  # Create the CronJob NAME-backup. It presents the token in the Secret NAME-backup.
  enabled: false
  # Required: your PersistentVolumeClaim for the files, on storage that does not fail together with the servers'.
  existingClaim: ""
  schedule: "0 * * * *"
  # The number of files to keep.
  keep: 48
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}

# The pods of the bootstrap, the hooks and the backups.
jobs:
  # Only for the bootstrap and the hooks. Backups have backup.resources.
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 256Mi}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}

networkPolicy:
  # Restrict incoming connections. DNS stays open to everyone. The lists have NetworkPolicy peers.
  enabled: false
  # Who may use the agents' APIs, including Prometheus. By default, the pods of this namespace.
  agentClients: [{podSelector: {}}]
  # Who may reach the servers besides this release's pods, such as programs with COORD_SERVERS, or another datacenter.
  serverClients: []

prometheus:
  # Create a ServiceMonitor and a PrometheusRule. They need the Prometheus Operator.
  enabled: false
  # Labels by which your Prometheus selects these objects, such as release: kube-prometheus-stack
  labels: {}
  # The rules cover all clusters, so one release per Prometheus is enough.
  rules: true
  # With `tls`: fields of the ServiceMonitor's tlsConfig, such as `cert` and `keySecret` for tls.verifyClients.
  tlsConfig: {}
