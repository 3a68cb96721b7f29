{{- if .Values.prometheus.enabled }}
{{- $name := .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.prometheus.labels }}
spec:
  selector: {matchLabels: {app: {{ $name }}-agents}}
  endpoints:
    {{- range $job, $path := dict "agent" "/metrics" "servers" "/metrics/servers" "services" "/metrics/services" }}
    - port: http
      path: {{ $path }}
      authorization: {credentials: {name: {{ $name }}-metrics, key: token}}
      relabelings:
        # The alerts select jobs by name, and need targets that differ only in `instance`.
        - {action: replace, targetLabel: job, replacement: coordd-{{ $job }}}
        - {action: replace, targetLabel: cluster, replacement: {{ $.Release.Namespace }}/{{ $name }}}
        - {action: labeldrop, regex: pod|container}
        {{- if eq $job "agent" }}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name]}
        {{- else }}
        # Every agent reports the same, so Prometheus merges all of them into one target.
        - {action: replace, targetLabel: __address__, replacement: "{{ $name }}-agents.{{ $.Release.Namespace }}.svc:8500"}
        {{- end }}
    {{- end }}
{{- if .Values.prometheus.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.prometheus.labels }}
spec:
  {{- .Files.Get "files/prometheus-rules.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
