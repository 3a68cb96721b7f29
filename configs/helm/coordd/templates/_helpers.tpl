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

{{/* The tokens besides the management token, separated by spaces. Each has a Secret, and rules in files/NAME.json. */}}
{{- define "coordd.tokens" -}}
agent{{ if .Values.prometheus.enabled }} metrics{{ end }}
{{- end -}}

{{/* The sources of a projected volume with each token's secret and rules. */}}
{{- define "coordd.tokenSources" -}}
{{- $name := .Release.Name -}}
{{- $tokens := include "coordd.tokens" . | splitList " " -}}
{{- range prepend $tokens "management" }}
- secret: {name: {{ $name }}-{{ . }}, items: [{key: token, path: {{ . }}}], optional: {{ not $.Values.acl.enabled }}}
{{- end }}
{{- range $tokens }}
- configMap: {name: {{ $name }}, items: [{key: {{ . }}.json, path: {{ . }}.json}]}
{{- end }}
{{- end -}}

{{/* The servers' variables, as JSON. An older image ignores an unknown variable, but refuses an unknown key in its file. */}}
{{- define "coordd.serverVariables" -}}
{{- $variables := dict -}}
{{- if .Values.servers.upgradeHold -}}
{{- $_ := set $variables "COORDD_UPGRADE_HOLD" true -}}
{{- end -}}
{{- if .Values.acl.enabled -}}
{{- $tokens := list -}}
{{- range include "coordd.tokens" . | splitList " " -}}
{{- $tokens = append $tokens (printf "name=helm-%s token_file=/tokens/%s rules_file=/tokens/%s.json" . . .) -}}
{{- end -}}
{{- $_ := set $variables "COORDD_INITIAL_ACL_MANAGEMENT_TOKEN_FILE" "/tokens/management" -}}
{{- $_ := set $variables "COORDD_INITIAL_ACL_DEFAULT_POLICY" .Values.acl.defaultPolicy -}}
{{- $_ := set $variables "COORDD_INITIAL_ACL_TOKENS" (join ", " $tokens) -}}
{{- end -}}
{{- merge (dict) .Values.servers.env $variables | toJson -}}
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
