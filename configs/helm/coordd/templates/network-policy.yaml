{{- include "coordd.prepare" . }}
{{- if .Values.networkPolicy.enabled }}
{{- $name := include "coordd.name" . }}
{{- /* A rule with an empty `from` would admit everyone, so an empty list leaves its rule out. */}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "coordd.metadata" (dict "root" . "name" $name) }}
spec:
  podSelector: {matchLabels: {app: {{ $name }}}}
  policyTypes: [Ingress]
  ingress:
    # All ports, because Raft groups have their own. All jobs, because a hook runs under the previous revision's policy.
    - from:
        - podSelector:
            matchExpressions:
              - {key: app, operator: In, values: [{{ $name }}{{ range list "agent" "bootstrap" "await" "acl" "tokens" "check" "backup" }}, {{ $name }}-{{ . }}{{ end }}]}
    {{- with .Values.networkPolicy.serverClients }}
    - from: {{ toJson . }}
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-agent")) }}
spec:
  podSelector: {matchLabels: {app: {{ $name }}-agent}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8600, protocol: UDP}, {port: 8600, protocol: TCP}]
    {{- with .Values.networkPolicy.agentClients }}
    - from: {{ toJson . }}
      ports: [{port: 8500, protocol: TCP}, {port: 8501, protocol: TCP}, {port: 2379, protocol: TCP}]
    {{- end }}
{{- end }}
