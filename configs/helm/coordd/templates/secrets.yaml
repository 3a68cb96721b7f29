{{- /*
Each Secret is a hook that is rendered only while the Secret does not exist. Hooks are not part of a release, so no
upgrade, rollback or uninstall changes a Secret, even one that was rotated since.
*/ -}}
{{- include "coordd.prepare" . }}
{{- range $secret, $data := include "coordd.newSecrets" . | fromJson }}
---
apiVersion: v1
kind: Secret
{{ include "coordd.metadata" (dict "root" $ "name" $secret "annotations" (dict "helm.sh/hook" "pre-install,pre-upgrade")) }}
stringData: {{ toJson $data }}
{{- end }}
