{{- /*
The hook `tokens` creates the tokens before an upgrade, because the agents need theirs to become ready, and `--wait`
waits for that. The hook `acl` turns access control on, and revokes replaced tokens, once the agents are upgraded.
*/ -}}
{{- /* Takes the root context, and whether the Secrets are optional. */ -}}
{{- define "coordd.hookTokens" }}
- name: tokens
  projected:
    defaultMode: 0440
    sources:
      {{- include "coordd.tokenSources" . | trim | nindent 6 }}
      {{- /* The rules come from the pod's annotations, because the ConfigMap is outdated before an upgrade. */}}
      {{- range $file, $_ := include "coordd.rules" (first .) | fromJson }}
      - downwardAPI: {items: [{path: {{ $file }}, fieldRef: {fieldPath: "metadata.annotations['{{ $file }}']"}}]}
      {{- end }}
{{- end }}

{{- include "coordd.prepare" . }}
{{- if and .Values.acl.enabled (not .Values.servers.stopped) }}
{{- $shared := dict "root" . "weight" 2 "retries" 1 "mounts" (list "tokens") "volumes" (include "coordd.hookTokens" (list . false)) }}
{{- $_ := set $shared "annotations" (include "coordd.rules" . | fromJson) }}
{{- $script := list "python3" "-c" (.Files.Get "files/setup_acl.py") "/tokens" }}
{{- $finish := concat $script (list .Values.acl.defaultPolicy (include "coordd.agentTokenChecksum" .)) }}
{{- $early := dict "isEarly" true "volumes" (include "coordd.hookTokens" (list . true)) }}
{{ include "coordd.job" (merge (dict "role" "tokens" "events" "pre-upgrade,pre-rollback" "command" $script) $early $shared) }}
---
{{ include "coordd.job" (merge (dict "role" "acl" "events" "post-install,post-upgrade,post-rollback" "command" $finish) $shared) }}
{{- end }}
