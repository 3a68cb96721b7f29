{{/* The agents' variables that are plain values, as JSON. */}}
{{- define "coordd.agentVariables" -}}
{{- $name := include "coordd.name" . -}}
{{- $tls := .Values.tls -}}
{{- $own := .Values.agents.env | default dict -}}
{{- /* The headless service, so that the number of servers is no part of the pod. */ -}}
{{- $variables := dict "COORDD_AGENT_JOIN" $name -}}
{{- if .Values.clusterKey -}}
  {{- $_ := set $variables "COORDD_AGENT_CLUSTER_KEY" (include "coordd.clusterKey" .) -}}
{{- else -}}
  {{- /* An agent does not start with both forms of a variable. */ -}}
  {{- $own = omit $own "COORDD_AGENT_CLUSTER_KEY" -}}
  {{- $_ := set $variables "COORDD_AGENT_CLUSTER_KEY_FILE" "/cluster-key/key" -}}
{{- end -}}
{{- if .Values.agents.useToken -}}
  {{- $_ := set $variables "COORDD_AGENT_TOKEN_FILE" "/token/token" -}}
{{- end -}}
{{- if $tls.secretName -}}
  {{- $_ := set $variables "COORDD_AGENT_HTTP_TLS_ADDRESS" "0.0.0.0:8501" -}}
  {{- $_ := set $variables "COORDD_AGENT_HTTP_TLS_CERT_FILE" "/tls/tls.crt" -}}
  {{- $_ := set $variables "COORDD_AGENT_HTTP_TLS_KEY_FILE" "/tls/tls.key" -}}
  {{- if $tls.verifyClients }}{{ $_ := set $variables "COORDD_AGENT_HTTP_TLS_CLIENT_CA_FILE" "/tls/ca.crt" }}{{ end -}}
  {{- if .Values.etcd.enabled }}{{ $_ := set $variables "COORDD_AGENT_ETCD_TLS" "true" }}{{ end -}}
{{- end -}}
{{- $services := list "agent" "any-agent" -}}
{{- if .Values.etcd.enabled -}}
  {{- $_ := set $variables "COORDD_AGENT_ETCD_ADDRESS" "0.0.0.0:2379" -}}
  {{- /* A shared certificate can't name pods. `merge` would replace an empty value in agents.env. */ -}}
  {{- if and $tls.secretName (not (hasKey $own "COORDD_AGENT_ETCD_ADVERTISE")) -}}
    {{- $_ := set $variables "COORDD_AGENT_ETCD_ADVERTISE" (print $name "-etcd:2379") -}}
  {{- end -}}
  {{- $services = append $services "etcd" -}}
{{- end -}}
{{- $variables = merge (dict) $own $variables -}}
{{- /* This wins over agents.env, which may have opened the port for IPv6. The readiness probe uses it. */ -}}
{{- if and $tls.secretName $tls.httpsOnly }}{{ $_ := set $variables "COORDD_AGENT_HTTP_ADDRESS" "127.0.0.1:8500" }}{{ end -}}
{{- /* The host names that pods of other namespaces use. */ -}}
{{- $hosts := list -}}
{{- range $services -}}
  {{- $host := print $name "-" . ".$(NAMESPACE)" -}}
  {{- $hosts = concat $hosts (list $host (print $host ".svc") (print $host ".svc." $.Values.clusterDomain)) -}}
{{- end -}}
{{- if .Values.prometheus.enabled }}{{ $hosts = append $hosts (print $name "-agents.$(NAMESPACE).svc") }}{{ end -}}
{{- $_ := set $variables "COORDD_AGENT_HTTP_HOSTS" (append $hosts $own.COORDD_AGENT_HTTP_HOSTS | compact | join ",") -}}
{{- toJson $variables -}}
{{- end -}}

{{/* The ports of a Service that has Consul's API. */}}
{{- define "coordd.httpPorts" -}}
{{- if not (and .Values.tls.secretName .Values.tls.httpsOnly) }}
- {name: http, port: 8500, targetPort: http}
{{- end }}
{{- if .Values.tls.secretName }}
- {name: https, port: 8501, targetPort: https}
{{- end }}
{{- end -}}
