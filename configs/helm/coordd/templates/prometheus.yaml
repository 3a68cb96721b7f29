{{- include "coordd.prepare" . }}
{{- if .Values.prometheus.enabled }}
{{- $name := include "coordd.name" . }}
{{- $metadata := include "coordd.metadata" (dict "root" . "name" $name "labels" .Values.prometheus.labels) }}
{{- $secret := .Values.tls.secretName }}
{{- $scheme := empty $secret | ternary "http" "https" }}
{{- $tlsConfig := dict "serverName" (print $name "-agent") "ca" (dict "secret" (dict "name" $secret "key" "ca.crt")) }}
{{- range $field, $value := .Values.prometheus.tlsConfig }}
{{- $_ := set $tlsConfig $field $value }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ $metadata }}
spec:
  selector: {matchLabels: {app: {{ $name }}-agents}}
  endpoints:
    {{- range $job, $path := dict "agent" "/metrics" "servers" "/metrics/servers" "services" "/metrics/services" }}
    - port: {{ $scheme }}
      {{- if $secret }}
      scheme: https
      tlsConfig: {{ toJson $tlsConfig }}
      {{- end }}
      path: {{ $path }}
      authorization: {credentials: {name: {{ $name }}-metrics, key: token}}
      relabelings:
        # The alerts select jobs by name, and need targets that differ only in `instance`.
        - {action: replace, targetLabel: job, replacement: coordd-{{ $job }}}
        - {action: replace, targetLabel: cluster, replacement: {{ $.Release.Namespace }}/{{ $name }}}
        {{- if eq $job "services" }}
        # The Operator's label `service` would rename that of coordd's metrics to `exported_service`.
        - {action: labeldrop, regex: pod|container|service}
        {{- else }}
        - {action: labeldrop, regex: pod|container}
        {{- end }}
        {{- if eq $job "agent" }}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_{{ if eq $.Values.agents.kind "DaemonSet" }}node_{{ end }}name]}
        {{- else }}
        # Every agent reports the same, so Prometheus merges all of them into one target.
        - {action: replace, targetLabel: __address__, replacement: "{{ $name }}-agents.{{ $.Release.Namespace }}.svc:{{ empty $secret | ternary 8500 8501 }}"}
        {{- end }}
    {{- end }}
{{- if .Values.prometheus.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ $metadata }}
spec:
  {{- .Files.Get "files/prometheus-rules.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
