# A job that runs under the lock `report`. docs/kubernetes.md explains how to apply it.
#
# Set `image` to an image that has coordctl, and put your command after `--`.
apiVersion: batch/v1
kind: Job
metadata: {name: report}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      securityContext: {runAsNonRoot: true, runAsUser: 8310, fsGroup: 8310, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: report
          image: coordd
          command: [coordctl, lock, report, --wait, 10m, --, sh, -c, 'echo "fencing token $COORD_LOCK_TOKEN"; sleep 60']
          env:
            # With TLS: https://coordd-any-agent:8501, and COORD_HTTP_CA_FILE.
            - {name: COORD_HTTP, value: "http://coordd-any-agent:8500"}
            - {name: COORD_AGENT, value: ""} # the image names a local socket, which would take precedence
            - {name: COORD_TOKEN_FILE, value: /token/token}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: token, mountPath: /token, readOnly: true}]
      volumes:
        - {name: token, secret: {secretName: report-token, defaultMode: 0440}}
