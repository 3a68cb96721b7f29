{{/*
Fill in the defaults of missing values, and validate all values. Every template begins with this, because
`helm upgrade --reuse-values` keeps the previous chart's defaults, which lack the newer values.
*/}}
{{- define "coordd.prepare" -}}
{{- $values := .Values -}}
{{- $defaults := .Files.Get "files/defaults.yaml" | fromYaml -}}
{{- range $key, $default := $defaults -}}
  {{- if not (hasKey $values $key) -}}
    {{- $_ := set $values $key $default -}}
  {{- else if kindIs "map" $default -}}
    {{- /* Every released chart has these, so a missing one was cleared with null. */ -}}
    {{- if has $key (list "servers" "agents") }}{{ $default = omit $default "resources" "tolerations" }}{{ end -}}
    {{- range $field, $value := $default -}}
      {{- if not (hasKey (get $values $key) $field) }}{{ $_ := set (get $values $key) $field $value }}{{ end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $_ := set $values.jobs "resources" (merge (deepCopy $values.jobs.resources) $defaults.jobs.resources) -}}
{{- $name := include "coordd.name" . -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
  {{- fail (printf "invalid release name or name override %q: expected at most 52 letters, digits and hyphens, starting with a letter" $name) -}}
{{- else if regexMatch "^(y|n|yes|no|on|off|true|false|null)$" $name -}}
  {{- fail (printf "invalid release name or name override %q: YAML does not read it as a string" $name) -}}
{{- else if not (kindIs "bool" $values.acl.enabled) -}}
  {{- fail "acl.enabled is not set. Set it to true for access control, or to false if every pod may read and change everything. In an upgrade, false leaves the cluster as it is" -}}
{{- else if and $values.acl.enabled (not $values.agents.useToken) -}}
  {{- fail "acl.enabled requires agents.useToken" -}}
{{- else if and $values.user.unset (eq $values.agents.kind "DaemonSet") -}}
  {{- fail "user.unset requires agents.kind=Deployment: a DaemonSet must know the owner of its directory on the node" -}}
{{- else if and $values.backup.enabled (not $values.backup.existingClaim) -}}
  {{- fail "backup.enabled requires backup.existingClaim: the name of a PersistentVolumeClaim for the files" -}}
{{- else if and $values.tls.verifyClients (not $values.tls.secretName) -}}
  {{- fail "tls.verifyClients requires tls.secretName" -}}
{{- else if and $values.tls.verifyClients $values.prometheus.enabled (not $values.prometheus.tlsConfig) -}}
  {{- fail "tls.verifyClients with prometheus.enabled requires a client certificate in prometheus.tlsConfig" -}}
{{- end -}}
{{- end -}}

{{/* The name of the servers' objects, and the prefix of all others. */}}
{{- define "coordd.name" -}}
{{- .Values.fullnameOverride | default (list .Release.Name .Values.nameOverride | compact | join "-") -}}
{{- end -}}

{{/* Labels or annotations, from a list of maps of which the first wins. Kubernetes takes only strings. */}}
{{- define "coordd.strings" -}}
{{- $strings := dict -}}
{{- range reverse . -}}
  {{- range $key, $value := . }}{{ $_ := set $strings $key (kindIs "string" $value | ternary $value (toJson $value)) }}{{ end -}}
{{- end -}}
{{- toJson $strings -}}
{{- end -}}

{{/* The `labels` and `annotations` of an object or a pod. Takes `root`, and lists of maps as `labels` and `annotations`. */}}
{{- define "coordd.labelsAndAnnotations" -}}
{{- $standard := dict "app.kubernetes.io/name" "coordd" "app.kubernetes.io/instance" .root.Release.Name -}}
labels:
  {{- concat .labels (list .root.Values.commonLabels $standard) | include "coordd.strings" | fromJson | toYaml | nindent 2 }}
{{- with include "coordd.strings" .annotations | fromJson }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* An object's `metadata`. Takes `root` and `name`, and optionally `labels` and `annotations`. */}}
{{- define "coordd.metadata" -}}
metadata:
  name: {{ .name }}
  {{- include "coordd.labelsAndAnnotations" (dict "root" .root "labels" (list .labels) "annotations" (list .annotations .root.Values.commonAnnotations)) | nindent 2 }}
{{- end -}}

{{/*
A pod's `metadata`, and the fields of its `spec` that all pods share. Takes `root`, the label `app`, the `values` of the
servers, agents or jobs, and optionally `annotations`.
*/}}
{{- define "coordd.pod" -}}
metadata:
  {{- include "coordd.labelsAndAnnotations" (dict "root" .root "labels" (list (dict "app" .app) .values.podLabels) "annotations" (list .annotations .values.podAnnotations)) | nindent 2 }}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- $user := .root.Values.user }}
  {{- $ids := printf "runAsUser: %d, runAsGroup: %d, fsGroup: %d, " (int $user.uid) (int $user.gid) (int $user.gid) }}
  securityContext: {runAsNonRoot: true, {{ if not $user.unset }}{{ $ids }}{{ end }}fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
  {{- range $field, $value := pick .values "nodeSelector" "tolerations" "priorityClassName" | merge (pick .root.Values "imagePullSecrets") }}
  {{- with $value }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
{{- end -}}

{{- define "coordd.image" -}}
{{- if not .Values.image -}}
# Set the value `image`, or replace this placeholder with the image that you have built.
{{ end -}}
image: {{ .Values.image | default "coordd" }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end -}}

{{- define "coordd.containerSecurity" -}}
{readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end -}}

{{/* A container's `env` entries, from a map. Helm reads numbers as floats, which `toString` would print as 1e+06. */}}
{{- define "coordd.env" -}}
{{- range $name, $value := . }}
- {name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
{{- end }}
{{- end -}}

{{/* The cluster's key as the value of a variable, in which Kubernetes would expand $$ and $(NAME). */}}
{{- define "coordd.clusterKey" -}}
{{- .Values.clusterKey | replace "$" "$$" -}}
{{- end -}}
