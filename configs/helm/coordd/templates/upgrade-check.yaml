{{- include "coordd.prepare" . }}
{{- if and .Values.upgradeCheck.enabled (not .Values.servers.stopped) }}
{{- $name := include "coordd.name" . }}
{{- $host := printf "%s.$(NAMESPACE).svc.%s" $name .Values.clusterDomain }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- $command := list "python3" "-c" (.Files.Get "files/check_upgrade.py") $host (int .Values.servers.replicas | toString) (int $installed | toString) }}
{{- /* It runs after the Secrets, which have the weight 0. */}}
{{ include "coordd.job" (dict "root" . "role" "check" "events" "pre-upgrade" "weight" 1 "retries" 0 "isEarly" true "command" $command) }}
{{- end }}
