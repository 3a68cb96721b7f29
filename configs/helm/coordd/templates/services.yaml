{{- include "coordd.prepare" . }}
{{- $name := include "coordd.name" . }}
{{- $tls := .Values.tls }}
# The service for pods{{ if eq .Values.agents.kind "DaemonSet" }}: the agent of their own node{{ end }}.
apiVersion: v1
kind: Service
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-agent") "annotations" .Values.agents.serviceAnnotations) }}
spec:
  internalTrafficPolicy: {{ eq .Values.agents.kind "DaemonSet" | ternary "Local" "Cluster" }}
  selector: {app: {{ $name }}-agent}
  ports:
    {{- include "coordd.httpPorts" . | trim | nindent 4 }}
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
---
# The service for the cluster's DNS: any agent, because its pods may run on a node without one.
apiVersion: v1
kind: Service
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-dns")) }}
spec:
  {{- with .Values.dns.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {app: {{ $name }}-agent}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
---
# The service for keys and locks: any agent, so that clients continue while their node's agent is replaced.
apiVersion: v1
kind: Service
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-any-agent") "annotations" .Values.anyAgent.serviceAnnotations) }}
spec:
  selector: {app: {{ $name }}-agent}
  ports:
    {{- include "coordd.httpPorts" . | trim | nindent 4 }}
{{- if .Values.etcd.enabled }}
---
# The service for etcd's clients: any agent, because that API has no state on a node.
apiVersion: v1
kind: Service
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-etcd") "annotations" .Values.etcd.serviceAnnotations) }}
spec:
  selector: {app: {{ $name }}-agent}
  ports: [{name: etcd, port: 2379, targetPort: etcd}]
{{- end }}
{{- if .Values.prometheus.enabled }}
---
# The service for Prometheus: all agents.
apiVersion: v1
kind: Service
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-agents") "labels" (dict "app" (print $name "-agents"))) }}
spec:
  clusterIP: None
  selector: {app: {{ $name }}-agent}
  ports: [{{ if $tls.secretName }}{name: https, port: 8501}{{ else }}{name: http, port: 8500}{{ end }}]
{{- end }}
