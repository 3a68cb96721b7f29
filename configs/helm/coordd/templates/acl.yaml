{{- if .Values.acl.enabled }}
{{- if not .Values.agents.useToken }}
{{- fail "acl.enabled requires agents.useToken" }}
{{- end }}
{{- $name := .Release.Name }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-acl
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  template:
    metadata: {labels: {app: {{ $name }}-acl}}
    spec:
      {{- include "coordd.pod" (list . .Values.servers) | nindent 6 }}
      restartPolicy: Never
      securityContext: {runAsNonRoot: true, runAsUser: 8310, runAsGroup: 8310, fsGroup: 8310, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: acl
          image: {{ .Values.image }}
          command:
            - python3
            - -c
            - |
              {{- .Files.Get "files/setup_acl.py" | trim | nindent 14 }}
          args: [{{ include "coordd.join" . | quote }}, /tokens, {{ .Values.acl.defaultPolicy }}]
          securityContext: {{ include "coordd.containerSecurity" . }}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts: [{name: tokens, mountPath: /tokens, readOnly: true}]
      volumes:
        - name: tokens
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ $name }}, items: [{key: cluster, path: cluster}]}
              {{- include "coordd.tokenSources" . | trim | nindent 14 }}
{{- end }}
