{{- /* Kubernetes refuses changes to selectors and volumeClaimTemplates, so they must stay as released. */ -}}
{{- include "coordd.prepare" . }}
{{- $name := include "coordd.name" . }}
{{- $metadata := include "coordd.metadata" (dict "root" . "name" $name) }}
{{- $servers := .Values.servers }}
apiVersion: v1
kind: Service
{{ $metadata }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no server is ready before all have found each other
  selector: {app: {{ $name }}}
  ports:
    - {name: raft, port: 8310}
    - {name: client, port: 8311}
    - {name: meeting, port: 8312}
---
apiVersion: v1
kind: ConfigMap
{{ $metadata }}
data:
  server.toml: |
    {{- include "coordd.serverSettings" . | nindent 4 }}
    {{- include "coordd.bootstrapSettings" . | nindent 4 }}
  # For an operator, in a server's pod: docs/reference/helm.md
  bootstrap.sh: |
    set -e
    KEY=$(coordctl keygen cluster --secret-file /secret/cluster)
    [ ! -e /tokens/management ] || export COORD_TOKEN_FILE=/tokens/management
    COORD_SERVERS="localhost:8312@$KEY" exec coordctl --timeout 2m operator raft bootstrap "$@"
  {{- range $file, $rules := include "coordd.rules" . | fromJson }}
  {{ $file }}: {{ squote $rules }}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ $metadata }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}}}
---
apiVersion: apps/v1
kind: StatefulSet
{{ $metadata }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int $servers.replicas }}
  podManagementPolicy: Parallel # no server is ready before all have found each other
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    {{- $annotations := dict "checksum/settings" (include "coordd.serverSettings" . | sha256sum | trunc 16) }}
    {{- include "coordd.pod" (dict "root" . "app" $name "values" $servers "annotations" $annotations) | nindent 4 }}
      terminationGracePeriodSeconds: 30
      # The same number of servers on each node. Where only two nodes may run servers, use ScheduleAnyway.
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: {{ $servers.whenUnsatisfiable }}, nodeTaintsPolicy: {{ include "coordd.nodeTaintsPolicy" . }}, labelSelector: {matchLabels: {app: {{ $name }}}}}
      affinity:
        podAntiAffinity:
          {{- if eq $servers.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: {{ $name }}}}}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {topologyKey: topology.kubernetes.io/zone, labelSelector: {matchLabels: {app: {{ $name }}}}}}
      containers:
        - name: coordd
          {{- include "coordd.image" . | nindent 10 }}
          {{- if $servers.stopped }}
          command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
          {{- else }}
          command: [coordd, --config, /etc/coordd/server.toml]
          {{- end }}
          {{- with include "coordd.serverVariables" . | fromJson }}
          env:
            {{- include "coordd.env" . | trim | nindent 12 }}
          {{- end }}
          ports:
            - {name: raft, containerPort: 8310}
            - {name: client, containerPort: 8311}
            - {name: meeting, containerPort: 8312}
            - {name: health, containerPort: 8313}
          {{- if not $servers.stopped }}
          # A server with a large state verifies it before it answers, and may convert it after an upgrade.
          startupProbe: {httpGet: {path: /alive, port: health}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /alive, port: health}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /ready, port: health}, periodSeconds: 2, timeoutSeconds: 2}
          {{- end }}
          securityContext: {{ include "coordd.containerSecurity" . }}
          resources:
            {{- toYaml $servers.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/coordd, readOnly: true}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: tokens, mountPath: /tokens, readOnly: true}
            {{- with $servers.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: settings, configMap: {name: {{ $name }}}}
        - {name: secret, secret: {secretName: {{ $name }}, defaultMode: 0440}}
        # The initial tokens of a new cluster: docs/kubernetes.md. Only a bootstrap needs them.
        - name: tokens
          projected:
            defaultMode: 0440
            sources:
              {{- include "coordd.tokenSources" (list . true) | trim | nindent 14 }}
              {{- range $file, $_ := include "coordd.rules" . | fromJson }}
              - configMap: {name: {{ $name }}, items: [{key: {{ $file }}, path: {{ $file }}}], optional: true}
              {{- end }}
        {{- with $servers.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $servers.storage }}}}
        {{- with $servers.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
