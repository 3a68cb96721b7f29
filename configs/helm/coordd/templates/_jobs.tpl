{{/*
The pod template of a job. Takes `root`, the job's `role`, and its `command`, which runs with COORD_SERVERS unless
`isOffline` is set. Optional: `env`, `resources`, `annotations`, `mounts`, `volumes` as YAML, and `isEarly` for a hook
that may run before the Secrets exist, as when Argo CD creates them in the same sync.
*/}}
{{- define "coordd.jobPod" -}}
{{- $root := .root -}}
{{- $name := include "coordd.name" $root -}}
{{- $needsSecret := not (or .isOffline $root.Values.clusterKey) -}}
{{- $values := merge (pick $root.Values.servers "nodeSelector" "tolerations") $root.Values.jobs -}}
{{ include "coordd.pod" (dict "root" $root "app" (print $name "-" .role) "values" $values "annotations" .annotations) }}
  restartPolicy: Never
  containers:
    - name: {{ .role }}
      {{- include "coordd.image" $root | nindent 6 }}
      {{- if .isOffline }}
      command: {{ toJson .command }}
      {{- else }}
      command:
        - sh
        - -ec
        - |
          {{- if $needsSecret }}
          [ ! -e /secret/cluster ] || CLUSTER_KEY=$(coordctl keygen cluster --secret-file /secret/cluster)
          {{- end }}
          export COORD_SERVERS="{{ $name }}:8312@$CLUSTER_KEY"
          exec "$@"
        - sh
      args:
        {{- toYaml .command | nindent 8 }}
      env:
        - {name: CLUSTER_KEY, value: {{ include "coordd.clusterKey" $root | quote }}}
        - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        {{- with .env }}
        {{- include "coordd.env" . | trim | nindent 8 }}
        {{- end }}
      {{- end }}
      securityContext: {{ include "coordd.containerSecurity" . }}
      resources: {{ .resources | default $values.resources | toJson }}
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- if or $root.Values.user.unset (ne (int $root.Values.user.uid) 8310) }}
        - {name: tmp, mountPath: /data} # only the image's user can read the image's working directory
        {{- end }}
        {{- if $needsSecret }}
        - {name: secret, mountPath: /secret, readOnly: true}
        {{- end }}
        {{- range .mounts }}
        - {name: {{ . }}, mountPath: /{{ . }}}
        {{- end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- if $needsSecret }}
    - {name: secret, secret: {secretName: {{ $name }}, defaultMode: 0440, optional: {{ .isEarly | default false }}}}
    {{- end }}
    {{- with .volumes }}
    {{- trim . | nindent 4 }}
    {{- end }}
{{- end -}}

{{/*
A Job. Takes its `retries`, the arguments of coordd.jobPod, and for a hook its `events` and `weight`. Kubernetes refuses
to change a Job, so the name has a hash of the pod: `helm template | kubectl apply` then creates another Job.
*/}}
{{- define "coordd.job" -}}
{{- $pod := include "coordd.jobPod" . -}}
{{- $name := printf "%s-%s-%s" (include "coordd.name" .root | trunc 46) .role (sha256sum $pod | trunc 6) -}}
{{- $annotations := dict -}}
{{- if .events -}}
  {{- $annotations = dict "helm.sh/hook" .events "helm.sh/hook-weight" .weight -}}
  {{- $_ := set $annotations "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" -}}
  {{- $_ := set $annotations "helm.sh/hook-output-log-policy" "hook-failed" -}}
{{- end -}}
apiVersion: batch/v1
kind: Job
{{ include "coordd.metadata" (dict "root" .root "name" $name "labels" (dict "app" (printf "%s-%s" (include "coordd.name" .root) .role)) "annotations" $annotations) }}
spec:
  backoffLimit: {{ .retries }}
  {{- if .events }}
  activeDeadlineSeconds: 900 # a job whose pod can't start would never finish, and so never be deleted
  ttlSecondsAfterFinished: 300
  {{- end }}
  template:
    {{- $pod | nindent 4 }}
{{- end -}}
