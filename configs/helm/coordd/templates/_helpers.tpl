{{/* The servers' host names, separated by commas. */}}
{{- define "coordd.join" -}}
{{- $names := list -}}
{{- range until (int .Values.servers.replicas) -}}
{{- $names = append $names (printf "%s-%d.%s" $.Release.Name . $.Release.Name) -}}
{{- end -}}
{{- join "," $names -}}
{{- end -}}

{{- define "coordd.serverSettings" -}}
cluster_name = {{ quote .Values.clusterName }}
expect = {{ int .Values.servers.replicas }}
join = ["{{ include "coordd.join" . | replace "," "\", \"" }}"]
secret_file = "/secret/cluster"
data_dir = "/data"
{{- end -}}

{{/* A container's `env` entries, from a map. Helm reads numbers as floats, which `toString` would print as 1e+06. */}}
{{- define "coordd.env" -}}
{{- range $name, $value := . }}
- {name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
{{- end }}
{{- end -}}

{{/* The fields that all pods share. Takes the root context and the values of the servers or the agents. */}}
{{- define "coordd.pod" -}}
{{- $root := index . 0 -}}
{{- $values := index . 1 -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with $values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end -}}

{{- define "coordd.containerSecurity" -}}
{readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end -}}
