# docs/kubernetes.md explains how to install, upgrade and roll back. Objects are named after the release.

# The image that you have built and pushed, with its tag (docs/containers.md).
image: coordd
imagePullSecrets: []
clusterName: main
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

secrets:
  # Generate the Secrets that do not exist yet. Helm never changes or deletes them afterwards.
  # `helm template` can't see which exist: with it, or with Argo CD, set this to false and create them yourself.
  create: true

servers:
  # Remove servers from the cluster before you lower this number.
  replicas: 3
  # Keep the feature level until `coordctl operator upgrade finalize`, so that `helm rollback` can return to an older version.
  upgradeHold: false
  # Servers are always spread evenly over the nodes, and over zones if possible. `required` never puts two on one node.
  antiAffinity: preferred
  # Where only two nodes may run servers, use ScheduleAnyway.
  whenUnsatisfiable: DoNotSchedule
  # Kubernetes can't change these two after the installation.
  storage: 4Gi
  storageClass: ""
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 1Gi}
  # Settings as variables (docs/environment.md), such as COORDD_LOG_FORMAT: json
  env: {}
  nodeSelector: {}
  tolerations: []

agents:
  # Present the token in the Secret RELEASE-agent. It has no effect until access control is on.
  useToken: true
  # The agent's directory on each node; by default /var/lib/coordd-agent.NAMESPACE.RELEASE
  hostPath: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
  # Settings as variables, such as COORDD_AGENT_LOG_FORMAT: json
  env: {}
  nodeSelector: {}
  # Also on nodes of the control plane.
  tolerations: [{operator: Exists, effect: NoSchedule}]

acl:
  # Enable access control, with the management token in the Secret RELEASE-management. A new cluster has it from its
  # first request. Setting this to false again, or rolling back, leaves access control on in the existing cluster.
  enabled: false
  # For requests that no rule matches. In a cluster that is in use, start with `allow`.
  defaultPolicy: deny

prometheus:
  # Create a ServiceMonitor and a PrometheusRule. They need the Prometheus Operator.
  enabled: false
  # Labels by which your Prometheus selects these objects, such as release: kube-prometheus-stack
  labels: {}
  # The rules cover all clusters, so one release per Prometheus is enough.
  rules: true
