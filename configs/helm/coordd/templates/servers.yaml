{{- /* Kubernetes refuses changes to selectors and volumeClaimTemplates, so they must stay as released. */ -}}
{{- $name := .Release.Name }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) }}
{{- fail (printf "invalid release name %q: expected at most 52 letters, digits and hyphens, starting with a letter" $name) }}
{{- end }}
{{- $servers := .Values.servers }}
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}}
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
metadata: {name: {{ $name }}}
data:
  server.toml: |
    {{- include "coordd.serverSettings" . | nindent 4 }}
  {{- range include "coordd.tokens" . | splitList " " }}
  {{ . }}.json: {{ printf "files/%s.json" . | $.Files.Get | trim | squote }}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}}
spec:
  serviceName: {{ $name }}
  replicas: {{ int $servers.replicas }}
  podManagementPolicy: Parallel # no server is ready before all have found each other
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations: {checksum/settings: {{ include "coordd.serverSettings" . | sha256sum | trunc 16 | quote }}}
    spec:
      {{- include "coordd.pod" (list . $servers) | nindent 6 }}
      terminationGracePeriodSeconds: 30
      securityContext: {runAsNonRoot: true, runAsUser: 8310, runAsGroup: 8310, fsGroup: 8310, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      # One server on each node, even after a drain. Where only two nodes may run servers, use ScheduleAnyway.
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: {{ $servers.whenUnsatisfiable }}, labelSelector: {matchLabels: {app: {{ $name }}}}}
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
          image: {{ .Values.image }}
          command: [coordd, --config, /etc/coordd/server.toml]
          {{- with include "coordd.serverVariables" . | fromJson }}
          env:
            {{- include "coordd.env" . | trim | nindent 12 }}
          {{- end }}
          ports:
            - {name: raft, containerPort: 8310}
            - {name: client, containerPort: 8311}
            - {name: meeting, containerPort: 8312}
            - {name: health, containerPort: 8313}
          # A server with a large state verifies it before it answers.
          startupProbe: {httpGet: {path: /alive, port: health}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /alive, port: health}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /ready, port: health}, periodSeconds: 2, timeoutSeconds: 2}
          securityContext: {{ include "coordd.containerSecurity" . }}
          resources:
            {{- toYaml $servers.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/coordd, readOnly: true}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: tokens, mountPath: /tokens, readOnly: true}
      volumes:
        - {name: settings, configMap: {name: {{ $name }}}}
        - {name: secret, secret: {secretName: {{ $name }}, defaultMode: 0440}}
        # The initial tokens of a new cluster: docs/kubernetes.md. Only a bootstrap needs them.
        - name: tokens
          projected:
            defaultMode: 0440
            sources:
              {{- include "coordd.tokenSources" . | replace "optional: false" "optional: true" | trim | nindent 14 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $servers.storage }}}}
        {{- with $servers.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
