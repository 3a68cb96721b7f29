{{/* The servers' settings that need a restart. `expect` and `join` don't: only a starting server needs their new values. */}}
{{- define "coordd.serverSettings" -}}
cluster_name = {{ quote .Values.clusterName }}
secret_file = "/secret/cluster"
data_dir = "/data"
{{- end -}}

{{- define "coordd.bootstrapSettings" -}}
{{- $name := include "coordd.name" . -}}
{{- $hosts := list -}}
{{- range until (int .Values.servers.replicas) -}}
{{- $hosts = append $hosts (printf "%s-%d.%s" $name . $name | quote) -}}
{{- end -}}
expect = {{ len $hosts }}
join = [{{ join ", " $hosts }}]
{{- end -}}

{{/* See values.yaml. An existing installation keeps its policy, because a change would restart the servers. */}}
{{- define "coordd.nodeTaintsPolicy" -}}
{{- $policy := gt (int .Values.servers.replicas) 3 | ternary "Honor" "Ignore" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "coordd.name" .) -}}
{{- range dig "spec" "template" "spec" "topologySpreadConstraints" list $installed -}}
{{- $policy = .nodeTaintsPolicy | default "Ignore" -}}
{{- end -}}
{{- .Values.servers.nodeTaintsPolicy | default $policy -}}
{{- end -}}

{{/* The servers' variables, as JSON. An older image ignores an unknown variable, but refuses an unknown key in its file. */}}
{{- define "coordd.serverVariables" -}}
{{- $variables := dict -}}
{{- $own := dict -}}
{{- /* Helm removes a null value only if the chart has a default for it. */ -}}
{{- range $name, $value := .Values.servers.env -}}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $own $name $value }}{{ end -}}
{{- end -}}
{{- /* False turns nothing off, because `--reuse-values` brings it along as the default of earlier charts. */ -}}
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
{{- $_ := set $own "COORDD_INITIAL_ACL_TOKENS" (append $tokens $own.COORDD_INITIAL_ACL_TOKENS | compact | join ", ") -}}
{{- end -}}
{{- merge $own $variables | toJson -}}
{{- end -}}
