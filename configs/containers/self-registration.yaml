# Pods that register themselves as instances of the service `web`. docs/kubernetes.md explains how to apply it.
#
# Put your application in place of the container `web`. Set `image` of the container `register` to coordd's image.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 8310, fsGroup: 8310, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: web
          image: coordd
          command: [sh, -c, "trap exit TERM; python3 -m http.server 8080 & wait"]
          # It keeps serving while the other container deregisters it.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        - name: register
          image: coordd
          env:
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # With TLS: https://coordd-agent:8501, and COORD_HTTP_CA_FILE.
            - {name: COORD_HTTP, value: "http://coordd-agent:8500"}
            - {name: COORD_AGENT, value: ""} # the image names a local socket, which would take precedence
            - {name: COORD_TOKEN_FILE, value: /token/token}
          command:
            - python3
            - -c
            - |
              import os, signal, sys, time, urllib.request
              from coordd.client import Service, connect

              def is_healthy():
                  try:
                      with urllib.request.urlopen("http://localhost:8080/", timeout=5):
                          return True
                  except OSError:
                      return False

              signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # leaving the block deregisters
              pod, address = os.environ["POD_UID"], os.environ["POD_IP"]
              with connect() as client:
                  while True:
                      while not is_healthy():
                          time.sleep(1)
                      # The block renews a TTL check, so a pod that is killed leaves DNS too.
                      with Service(client, "web", id=f"web-{pod}", address=address, port=8080, wait_for_agent=False):
                          while is_healthy():
                              time.sleep(2)
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: token, mountPath: /token, readOnly: true}]
      volumes:
        - {name: token, secret: {secretName: web-token, defaultMode: 0440}}
