{{- include "coordd.prepare" . }}
{{- $name := include "coordd.name" . }}
{{- $agents := deepCopy .Values.agents }}
{{- $tls := .Values.tls }}
{{- $isDaemonSet := eq $agents.kind "DaemonSet" }}
{{- $isHttpsOnly := and $tls.secretName $tls.httpsOnly }}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" "agent" }}
{{- with include "coordd.agentTokenChecksum" . }}
{{- $_ := set $annotations "checksum/token" . }}
{{- end }}
{{- if not $isDaemonSet }}
{{- /* With this toleration, a pod that a drain evicts could return to the cordoned node. */}}
{{- $_ := set $agents "tolerations" (without ($agents.tolerations | default list) (dict "operator" "Exists" "effect" "NoSchedule")) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-agent")) }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}-agent}}
---
{{- end }}
apiVersion: apps/v1
kind: {{ $agents.kind }}
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-agent")) }}
spec:
  {{- if not $isDaemonSet }}
  replicas: {{ int $agents.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  {{- end }}
  selector: {matchLabels: {app: {{ $name }}-agent}}
  template:
    {{- include "coordd.pod" (dict "root" . "app" (print $name "-agent") "values" $agents "annotations" $annotations) | nindent 4 }}
      {{- if or $isDaemonSet (not .Values.clusterKey) }}
      initContainers:
      {{- end }}
        {{- if $isDaemonSet }}
        - name: own-data # a directory of the node belongs to root
          {{- include "coordd.image" . | nindent 10 }}
          command: [sh, -c, "chown {{ int .Values.user.uid }}:{{ int .Values.user.gid }} /data && chmod 700 /data"]
          securityContext:
            {runAsUser: 0, runAsNonRoot: false, readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}}
          {{- with $agents.initResources }}
          resources: {{ toJson . }}
          {{- end }}
          volumeMounts: [{name: data, mountPath: /data}]
        {{- end }}
        {{- if not .Values.clusterKey }}
        - name: cluster-key # the agent gets only the public key of the servers' secret
          {{- include "coordd.image" . | nindent 10 }}
          command: [sh, -c, "coordctl keygen cluster --secret-file /secret/cluster > /cluster-key/key"]
          securityContext: {{ include "coordd.containerSecurity" . }}
          resources: {{ toJson $agents.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: cluster-key, mountPath: /cluster-key}
        {{- end }}
      {{- if not $isDaemonSet }}
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: {{ $name }}-agent}}}
      {{- end }}
      containers:
        - name: agent
          {{- include "coordd.image" . | nindent 10 }}
          command: [coordd-agent]
          env:
            - {name: COORDD_AGENT_NODE, valueFrom: {fieldRef: {fieldPath: {{ $isDaemonSet | ternary "spec.nodeName" "metadata.name" }}}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            {{- include "coordd.agentVariables" . | fromJson | include "coordd.env" | trim | nindent 12 }}
          ports:
            {{- if not $isHttpsOnly }}
            - {name: http, containerPort: 8500}
            {{- end }}
            {{- if $tls.secretName }}
            - {name: https, containerPort: 8501}
            {{- end }}
            {{- if .Values.etcd.enabled }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600}
          livenessProbe: {tcpSocket: {port: {{ if $isHttpsOnly }}https{{ else }}http{{ end }}}, periodSeconds: 10, failureThreshold: 6}
          # Ready once the node is registered, and from then on even while no server is reachable.
          {{- if $isHttpsOnly }}
          readinessProbe:
            periodSeconds: 5
            timeoutSeconds: 5
            exec: # over loopback, because the kubelet has no client certificate
              command:
                - bash
                - -c
                - exec 3<>/dev/tcp/127.0.0.1/8500 && printf 'GET /v1/coordd/ready HTTP/1.0\r\nHost:localhost\r\n\r\n' >&3 && grep -q ' 200 OK' <&3
          {{- else }}
          readinessProbe: {httpGet: {path: /v1/coordd/ready, port: http}, periodSeconds: 5, timeoutSeconds: 2}
          {{- end }}
          {{- if not $isDaemonSet }}
          # The services stop sending requests first. The next pod has another name, so this node would stay as failed.
          lifecycle: {preStop: {exec: {command: [sh, -c, "sleep 5; coordctl {{ if $agents.useToken }}--token-file /token/token {{ end }}leave"]}}}
          {{- end }}
          securityContext: {{ include "coordd.containerSecurity" . }}
          resources:
            {{- toYaml $agents.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /token, readOnly: true}
            {{- if not .Values.clusterKey }}
            - {name: cluster-key, mountPath: /cluster-key, readOnly: true}
            {{- end }}
            {{- if $tls.secretName }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- with $agents.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- if $isDaemonSet }}
        # Services registered at the agent, and its token: they outlive the pod.
        - {name: data, hostPath: {path: {{ $agents.hostPath | default (printf "/var/lib/coordd-agent.%s.%s" .Release.Namespace $name) }}, type: DirectoryOrCreate}}
        {{- else }}
        - {name: data, emptyDir: {}}
        {{- end }}
        # For `coordctl backup restore -`.
        - {name: tmp, emptyDir: {}}
        # The agents' token: docs/kubernetes.md
        - {name: token, secret: {secretName: {{ $name }}-agent, defaultMode: 0440, optional: {{ not $agents.useToken }}}}
        {{- if not .Values.clusterKey }}
        - {name: secret, secret: {secretName: {{ $name }}, defaultMode: 0440}}
        - {name: cluster-key, emptyDir: {}}
        {{- end }}
        {{- with $tls.secretName }}
        - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- with $agents.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
