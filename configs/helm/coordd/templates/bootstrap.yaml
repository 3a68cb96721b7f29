{{- /*
Servers with empty volumes can't tell a first start from a loss, so they wait for a request to bootstrap.

The Job `bootstrap` sends that request. It is no hook, because `--wait` runs post-install hooks only once the servers are
ready. A rollback to its revision creates it again, so it first looks for the Secret NAME-bootstrapped.

That Secret is a hook, so it outlasts rollbacks and `helm uninstall`. It follows the hook `await`, which waits for the
cluster: after an installation that failed without a cluster, the next one must still bootstrap.
*/ -}}
{{- include "coordd.prepare" . }}
{{- $name := include "coordd.name" . }}
{{- $state := include "coordd.bootstrapState" . }}
{{- $events := "pre-upgrade" }}
{{- if eq $state "job" }}
{{- $events = "post-install,post-upgrade,pre-rollback" }}
{{- $script := list "python3" "-c" (.Files.Get "files/bootstrap.py") }}
{{- $volume := "- {name: %[2]s, secret: {secretName: %[1]s-%[2]s, defaultMode: 0440, optional: true}}\n" }}
{{- $volumes := print (printf $volume $name "bootstrapped") (printf $volume $name "management") }}
{{- $command := concat $script (list "/bootstrapped/note" "/management/token") }}
{{ include "coordd.job" (dict "root" . "role" "bootstrap" "retries" 20 "command" $command "mounts" (list "bootstrapped" "management") "volumes" $volumes) }}
---
{{ include "coordd.job" (dict "root" . "role" "await" "events" "post-install,post-upgrade" "weight" 1 "retries" 1 "command" $script) }}
{{- end }}
{{- if has $state (list "job" "unrecorded") }}
---
apiVersion: v1
kind: Secret
{{ include "coordd.metadata" (dict "root" . "name" (print $name "-bootstrapped") "annotations" (dict "helm.sh/hook" $events "helm.sh/hook-weight" 2)) }}
stringData: {note: "While this Secret exists, the chart bootstraps no cluster."}
{{- end }}
