{{- /*
Each Secret is a hook that is rendered only while the Secret does not exist. Hooks are not part of a release, so no
upgrade, rollback or uninstall changes a Secret, even one that was rotated since.
*/ -}}
{{- if .Values.secrets.create }}
{{- $name := .Release.Name }}
{{- $secrets := dict $name (dict "cluster" (randBytes 32 | sha256sum)) }}
{{- if .Values.agents.useToken }}
{{- $_ := set $secrets (print $name "-agent") (dict "token" uuidv4) }}
{{- end }}
{{- if .Values.acl.enabled }}
{{- $_ := set $secrets (print $name "-management") (dict "token" uuidv4) }}
{{- end }}
{{- if .Values.prometheus.enabled }}
{{- $_ := set $secrets (print $name "-metrics") (dict "token" uuidv4) }}
{{- end }}
{{- range $secret, $data := $secrets }}
{{- if not (lookup "v1" "Secret" $.Release.Namespace $secret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  annotations: {helm.sh/hook: "pre-install,pre-upgrade"}
stringData: {{ toJson $data }}
{{- end }}
{{- end }}
{{- end }}
