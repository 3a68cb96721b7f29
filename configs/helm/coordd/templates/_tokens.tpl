{{/* The tokens besides the management token, separated by spaces. Each has a Secret, and rules in files/TOKEN.json. */}}
{{- define "coordd.tokens" -}}
agent{{ if .Values.prometheus.enabled }} metrics{{ end }}{{ if .Values.backup.enabled }} backup{{ end }}
{{- end -}}

{{/* The rules of these tokens by file name, as JSON. */}}
{{- define "coordd.rules" -}}
{{- $files := dict -}}
{{- range include "coordd.tokens" . | splitList " " -}}
  {{- $rules := printf "files/%s.json" . | $.Files.Get | trim -}}
  {{- if and (eq . "agent") (eq $.Values.agents.kind "Deployment") -}}
    {{- /* For `coordctl leave`. */ -}}
    {{- $rules = set (fromJson $rules) "agent_prefix" (dict (printf "%s-agent-" (include "coordd.name" $)) "write") | toJson -}}
  {{- end -}}
  {{- $_ := set $files (print . ".json") $rules -}}
{{- end -}}
{{- toJson $files -}}
{{- end -}}

{{/* The sources of a projected volume with each token's secret. Takes the root context, and whether they are optional. */}}
{{- define "coordd.tokenSources" -}}
{{- $root := index . 0 -}}
{{- range printf "management %s" (include "coordd.tokens" $root) | splitList " " }}
- secret: {name: {{ include "coordd.name" $root }}-{{ . }}, items: [{key: token, path: {{ . }}}], optional: {{ index $ 1 }}}
{{- end }}
{{- end -}}

{{/* The data of the Secrets that must be generated, by name, as JSON. All templates of one rendering get the same. */}}
{{- define "coordd.newSecrets" -}}
{{- if not (hasKey . "newSecrets") -}}
  {{- $name := include "coordd.name" . -}}
  {{- $wanted := dict -}}
  {{- /* A generated secret can't match a given key. */ -}}
  {{- if not .Values.clusterKey }}{{ $_ := set $wanted $name (dict "cluster" (randBytes 32 | sha256sum)) }}{{ end -}}
  {{- $values := .Values -}}
  {{- range $token, $isUsed := dict "agent" $values.agents.useToken "management" $values.acl.enabled "metrics" $values.prometheus.enabled "backup" $values.backup.enabled -}}
    {{- if $isUsed }}{{ $_ := set $wanted (print $name "-" $token) (dict "token" uuidv4) }}{{ end -}}
  {{- end -}}
  {{- $_ := set . "newSecrets" dict -}}
  {{- range $secret, $data := $wanted -}}
    {{- if and $values.secrets.create (not (lookup "v1" "Secret" $.Release.Namespace $secret)) -}}
      {{- $_ := set $.newSecrets $secret $data -}}
    {{- end -}}
  {{- end -}}
  {{- if and .newSecrets (not (include "coordd.isConnected" .)) -}}
    {{- fail (printf "Helm can't look up which Secrets exist, so each rendering would replace %s. With `helm template` or Argo CD, set secrets.create=false, and create the Secrets yourself (docs/reference/helm.md). For a preview, add --dry-run=server" (keys .newSecrets | sortAlpha | join ", ")) -}}
  {{- end -}}
{{- end -}}
{{- toJson .newSecrets -}}
{{- end -}}

{{/*
A checksum of the agents' token, or nothing if Helm can't read the Secret. It makes an upgrade restart the agents after
the Secret was replaced, and tells files/setup_acl.py that they no longer use the previous token.
*/}}
{{- define "coordd.agentTokenChecksum" -}}
{{- if .Values.agents.useToken -}}
  {{- $secret := printf "%s-agent" (include "coordd.name" .) -}}
  {{- $token := include "coordd.newSecrets" . | fromJson | dig $secret "token" "" -}}
  {{- with $token | default (lookup "v1" "Secret" .Release.Namespace $secret | dig "data" "token" "" | b64dec) -}}
    {{- trim . | sha256sum | trunc 8 -}}
  {{- end -}}
{{- end -}}
{{- end -}}
