{{- $name := .Release.Name }}
{{- $agents := .Values.agents }}
# The service for pods: the agent of their own node.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-agent}
spec:
  internalTrafficPolicy: Local
  selector: {app: {{ $name }}-agent}
  ports:
    - {name: http, port: 8500, targetPort: http}
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
---
# The service for the cluster's DNS: any agent, because its pods may run on a node without one.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-dns}
spec:
  selector: {app: {{ $name }}-agent}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
{{- if .Values.prometheus.enabled }}
---
# The service for Prometheus: all agents.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-agents
  labels: {app: {{ $name }}-agents}
spec:
  clusterIP: None
  selector: {app: {{ $name }}-agent}
  ports: [{name: http, port: 8500}]
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $name }}-agent}
spec:
  selector: {matchLabels: {app: {{ $name }}-agent}}
  template:
    metadata: {labels: {app: {{ $name }}-agent}, annotations: {kubectl.kubernetes.io/default-container: agent}}
    spec:
      {{- include "coordd.pod" (list . $agents) | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 8310, runAsGroup: 8310, fsGroup: 8310, seccompProfile: {type: RuntimeDefault}}
      initContainers:
        - name: own-data # a directory of the node belongs to root
          image: {{ .Values.image }}
          command: [sh, -c, "chown 8310:8310 /data && chmod 700 /data"]
          securityContext:
            {runAsUser: 0, runAsNonRoot: false, readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}}
          volumeMounts: [{name: data, mountPath: /data}]
      containers:
        - name: agent
          image: {{ .Values.image }}
          command: [coordd-agent]
          env:
            - {name: COORDD_AGENT_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: COORDD_AGENT_JOIN, value: {{ include "coordd.join" . | quote }}}
            - {name: COORDD_AGENT_SECRET_FILE, value: /secret/cluster}
            {{- if $agents.useToken }}
            - {name: COORDD_AGENT_TOKEN_FILE, value: /token/token}
            {{- end }}
            # The host names that pods of other namespaces use.
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            {{- $host := print $name "-agent.$(NAMESPACE)" }}
            {{- $hosts := list $host (print $host ".svc") (print $host ".svc." .Values.clusterDomain) }}
            {{- if .Values.prometheus.enabled }}
            {{- $hosts = append $hosts (print $name "-agents.$(NAMESPACE).svc") }}
            {{- end }}
            {{- with $agents.env.COORDD_AGENT_HTTP_HOSTS }}
            {{- $hosts = append $hosts . }}
            {{- end }}
            - {name: COORDD_AGENT_HTTP_HOSTS, value: {{ join "," $hosts | quote }}}
            {{- with omit $agents.env "COORDD_AGENT_HTTP_HOSTS" }}
            {{- include "coordd.env" . | trim | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8500}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600}
          livenessProbe: {tcpSocket: {port: http}, periodSeconds: 10, failureThreshold: 6}
          # Ready once the node is registered, and from then on even while no server is reachable.
          readinessProbe: {httpGet: {path: /v1/coordd/ready, port: http}, periodSeconds: 5, timeoutSeconds: 2}
          securityContext: {{ include "coordd.containerSecurity" . }}
          resources:
            {{- toYaml $agents.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: token, mountPath: /token, readOnly: true}
      volumes:
        # Services registered at the agent, and its token: they outlive the pod.
        - {name: data, hostPath: {path: {{ $agents.hostPath | default (printf "/var/lib/coordd-agent.%s.%s" .Release.Namespace $name) }}, type: DirectoryOrCreate}}
        - {name: secret, secret: {secretName: {{ $name }}, defaultMode: 0440}}
        # The agents' token: docs/kubernetes.md
        - {name: token, secret: {secretName: {{ $name }}-agent, defaultMode: 0440, optional: {{ not $agents.useToken }}}}
