# Generated from configs/helm/coordd by `make generate`. Edit only a copy.
#
# Three servers, and an agent on each node, in the namespace in use. First create the secret that they share, once:
#
#     openssl rand -hex 32 | tr -d '\n' | kubectl create secret generic coordd --from-file=cluster=/dev/stdin
#     kubectl apply -f configs/containers/kubernetes.yaml
#
# When the servers' pods run, bootstrap the cluster, once:
#
#     kubectl exec coordd-0 -- sh /etc/coordd/bootstrap.sh
#
# Set `image`, in four places, to the image that you have built and pushed. docs/reference/helm.md has the rest.
# Everything is allowed, unless you first add the tokens and variables of its section "Access control without Helm".
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coordd
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: coordd}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: coordd
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
data:
  server.toml: |
    cluster_name = "main"
    secret_file = "/secret/cluster"
    data_dir = "/data"
    expect = 3
    join = ["coordd-0.coordd", "coordd-1.coordd", "coordd-2.coordd"]
  # For an operator, in a server's pod: docs/reference/helm.md
  bootstrap.sh: |
    set -e
    KEY=$(coordctl keygen cluster --secret-file /secret/cluster)
    [ ! -e /tokens/management ] || export COORD_TOKEN_FILE=/tokens/management
    COORD_SERVERS="localhost:8312@$KEY" exec coordctl --timeout 2m operator raft bootstrap "$@"
  agent.json: '{"node_prefix": {"": "write"}, "service_prefix": {"": "write"}}'
---
apiVersion: v1
kind: Service
metadata:
  name: coordd
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no server is ready before all have found each other
  selector: {app: coordd}
  ports:
    - {name: raft, port: 8310}
    - {name: client, port: 8311}
    - {name: meeting, port: 8312}
---
# The service for pods: the agent of their own node.
apiVersion: v1
kind: Service
metadata:
  name: coordd-agent
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
spec:
  internalTrafficPolicy: Local
  selector: {app: coordd-agent}
  ports:
    - {name: http, port: 8500, targetPort: http}
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
---
# The service for the cluster's DNS: any agent, because its pods may run on a node without one.
apiVersion: v1
kind: Service
metadata:
  name: coordd-dns
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
spec:
  selector: {app: coordd-agent}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
---
# The service for keys and locks: any agent, so that clients continue while their node's agent is replaced.
apiVersion: v1
kind: Service
metadata:
  name: coordd-any-agent
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
spec:
  selector: {app: coordd-agent}
  ports:
    - {name: http, port: 8500, targetPort: http}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: coordd-agent
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
spec:
  selector: {matchLabels: {app: coordd-agent}}
  template:
    metadata:
      labels:
        app: coordd-agent
        app.kubernetes.io/instance: coordd
        app.kubernetes.io/name: coordd
      annotations:
        kubectl.kubernetes.io/default-container: agent
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 8310, runAsGroup: 8310, fsGroup: 8310, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      tolerations: [{"effect":"NoSchedule","operator":"Exists"}]
      initContainers:
        - name: own-data # a directory of the node belongs to root
          image: coordd
          command: [sh, -c, "chown 8310:8310 /data && chmod 700 /data"]
          securityContext:
            {runAsUser: 0, runAsNonRoot: false, readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}}
          volumeMounts: [{name: data, mountPath: /data}]
        - name: cluster-key # the agent gets only the public key of the servers' secret
          image: coordd
          command: [sh, -c, "coordctl keygen cluster --secret-file /secret/cluster > /cluster-key/key"]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"50m","memory":"128Mi"}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: cluster-key, mountPath: /cluster-key}
      containers:
        - name: agent
          image: coordd
          command: [coordd-agent]
          env:
            - {name: COORDD_AGENT_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: COORDD_AGENT_CLUSTER_KEY_FILE, value: "/cluster-key/key"}
            - {name: COORDD_AGENT_HTTP_HOSTS, value: "coordd-agent.$(NAMESPACE),coordd-agent.$(NAMESPACE).svc,coordd-agent.$(NAMESPACE).svc.cluster.local,coordd-any-agent.$(NAMESPACE),coordd-any-agent.$(NAMESPACE).svc,coordd-any-agent.$(NAMESPACE).svc.cluster.local"}
            - {name: COORDD_AGENT_JOIN, value: "coordd"}
          ports:
            - {name: http, containerPort: 8500}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600}
          livenessProbe: {tcpSocket: {port: http}, periodSeconds: 10, failureThreshold: 6}
          # Ready once the node is registered, and from then on even while no server is reachable.
          readinessProbe: {httpGet: {path: /v1/coordd/ready, port: http}, periodSeconds: 5, timeoutSeconds: 2}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 50m
              memory: 128Mi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: cluster-key, mountPath: /cluster-key, readOnly: true}
      volumes:
        # Services registered at the agent, and its token: they outlive the pod.
        - {name: data, hostPath: {path: /var/lib/coordd-agent, type: DirectoryOrCreate}}
        # For `coordctl backup restore -`.
        - {name: tmp, emptyDir: {}}
        # The agents' token: docs/kubernetes.md
        - {name: token, secret: {secretName: coordd-agent, defaultMode: 0440, optional: true}}
        - {name: secret, secret: {secretName: coordd, defaultMode: 0440}}
        - {name: cluster-key, emptyDir: {}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coordd
  labels:
    app.kubernetes.io/instance: coordd
    app.kubernetes.io/name: coordd
spec:
  serviceName: coordd
  replicas: 3
  podManagementPolicy: Parallel # no server is ready before all have found each other
  selector: {matchLabels: {app: coordd}}
  template:
    metadata:
      labels:
        app: coordd
        app.kubernetes.io/instance: coordd
        app.kubernetes.io/name: coordd
      annotations:
        checksum/settings: 39312aa35dfeed17
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 8310, runAsGroup: 8310, fsGroup: 8310, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 30
      # The same number of servers on each node. Where only two nodes may run servers, use ScheduleAnyway.
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, nodeTaintsPolicy: Ignore, labelSelector: {matchLabels: {app: coordd}}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {topologyKey: topology.kubernetes.io/zone, labelSelector: {matchLabels: {app: coordd}}}}
      containers:
        - name: coordd
          image: coordd
          command: [coordd, --config, /etc/coordd/server.toml]
          ports:
            - {name: raft, containerPort: 8310}
            - {name: client, containerPort: 8311}
            - {name: meeting, containerPort: 8312}
            - {name: health, containerPort: 8313}
          # A server with a large state verifies it before it answers, and may convert it after an upgrade.
          startupProbe: {httpGet: {path: /alive, port: health}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /alive, port: health}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /ready, port: health}, periodSeconds: 2, timeoutSeconds: 2}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 512Mi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/coordd, readOnly: true}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: tokens, mountPath: /tokens, readOnly: true}
      volumes:
        - {name: settings, configMap: {name: coordd}}
        - {name: secret, secret: {secretName: coordd, defaultMode: 0440}}
        # The initial tokens of a new cluster: docs/kubernetes.md. Only a bootstrap needs them.
        - name: tokens
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: coordd-management, items: [{key: token, path: management}], optional: true}
              - secret: {name: coordd-agent, items: [{key: token, path: agent}], optional: true}
              - configMap: {name: coordd, items: [{key: agent.json, path: agent.json}], optional: true}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 4Gi}}
