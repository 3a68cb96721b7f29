{{- /*
The chart does not create the claim: `--wait` would wait for a claim that only the first backup binds, and tools such as
Argo CD would delete it with the release.
*/ -}}
{{- include "coordd.prepare" . }}
{{- if .Values.backup.enabled }}
{{- $name := include "coordd.name" . }}
{{- $backup := .Values.backup }}
{{- $claim := printf "- {name: backups, persistentVolumeClaim: {claimName: %q}}" $backup.existingClaim }}
{{- $token := printf "- {name: token, secret: {secretName: %s-backup, defaultMode: 0440}}" $name }}
{{- $save := list "coordctl" "backup" "save" "--keep" (int $backup.keep | toString) "/backups" }}
{{- $env := dict "COORD_TOKEN_FILE" "/token/token" }}
apiVersion: batch/v1
kind: CronJob
{{ include "coordd.metadata" (dict "root" . "name" (printf "%s-backup" (trunc 45 $name))) }}
spec:
  schedule: {{ quote $backup.schedule }}
  suspend: {{ .Values.servers.stopped }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 10800 # a job that hangs would prevent all later ones
      template:
        {{- include "coordd.jobPod" (dict "root" . "role" "backup" "command" $save "env" $env "resources" $backup.resources "mounts" (list "backups" "token") "volumes" (print $claim "\n" $token)) | nindent 8 }}
---
# It is never scheduled. `kubectl create job --from` starts a pod in which the backups can be read.
apiVersion: batch/v1
kind: CronJob
{{ include "coordd.metadata" (dict "root" . "name" (printf "%s-files" (trunc 45 $name))) }}
spec:
  schedule: "@yearly"
  suspend: true
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        {{- $idle := list "sh" "-c" "trap exit TERM; sleep 10800 & wait" }}
        {{- include "coordd.jobPod" (dict "root" . "role" "files" "command" $idle "isOffline" true "resources" $backup.resources "mounts" (list "backups") "volumes" $claim) | nindent 8 }}
{{- end }}
