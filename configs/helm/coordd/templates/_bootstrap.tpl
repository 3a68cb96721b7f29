{{/* Not empty if Helm can look up objects. Otherwise `lookup` returns nothing, instead of an empty list. */}}
{{- define "coordd.isConnected" -}}
{{- if lookup "batch/v1" "Job" .Release.Namespace "" }}true{{ end -}}
{{- end -}}

{{/*
Who bootstraps the cluster:

  done        nobody, because the Secret NAME-bootstrapped says that the release has had a cluster
  job         the Job NAME-bootstrap, because the servers are new, or the previous revision's Job is still waiting
  unrecorded  nobody, because the servers exist already or the values rule it out; the next upgrade creates that Secret
  unknown     the operator, because Helm can't tell an installation from an upgrade, as in `helm template`
*/}}
{{- define "coordd.bootstrapState" -}}
{{- $name := include "coordd.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $isAllowed := not (or .Values.servers.stopped (hasKey (include "coordd.serverVariables" . | fromJson) "COORDD_AUTO_BOOTSTRAP")) -}}
{{- $isNew := not (lookup "apps/v1" "StatefulSet" $namespace $name) -}}
{{- if lookup "v1" "Secret" $namespace (print $name "-bootstrapped") -}}
  {{- $hasVolume := false -}}
  {{- if and $isNew $isAllowed -}}
    {{- range until (int .Values.servers.replicas) -}}
      {{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .) }}{{ $hasVolume = true }}{{ end -}}
    {{- end -}}
    {{- if not $hasVolume -}}
      {{- fail (printf "%s has had a cluster, but its volume claims are gone. To restore a backup or to attach the old volumes, install with servers.stopped=true (docs/kubernetes-recovery.md). For a new, empty cluster, first run `kubectl -n %s delete secret %s-bootstrapped`" $name $namespace $name) -}}
    {{- end -}}
  {{- end -}}
  done
{{- else if include "coordd.isConnected" . -}}
  {{- $isWaiting := false -}}
  {{- range (lookup "batch/v1" "Job" $namespace "").items -}}
    {{- if and (eq (dig "metadata" "labels" "app" "" .) (print $name "-bootstrap")) (not (dig "status" "succeeded" 0 .)) -}}
      {{- $isWaiting = true -}}
    {{- end -}}
  {{- end -}}
  {{- and $isAllowed (or $isNew $isWaiting) | ternary "job" "unrecorded" -}}
{{- else -}}
  unknown
{{- end -}}
{{- end -}}
