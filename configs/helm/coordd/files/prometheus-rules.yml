# Alerts for coordd, for `rule_files` of Prometheus 2.42 or later. docs/monitoring.md has the scrape jobs.
#
# - Rules aggregate only over `instance` (the scraped agent) and `name` (the server). So any other target label, such
#   as `cluster`, keeps clusters apart, and several agents of one cluster raise one alert.
# - `keep_firing_for` keeps an alert firing while the scraped agent restarts, or until CoorddNoFigures fires.
# - `runbook_url` is relative to coordd's repository. Adapt the limit of CoorddDiskLow to your disks.
groups:
  - name: coordd
    rules:
      # --- Missing data ---

      # A cluster whose scrapes all fail, one whose targets disappeared in the last hour, or no cluster at all.
      - alert: CoorddNoFigures
        expr: |
          (
            group without (instance) (
              up{job=~"coordd-servers.*"}
              or
              group without (name) (last_over_time(coordd_up[1h]) unless on (job, instance) coordd_up)
            )
            unless group without (instance, name) (coordd_up)
          )
          or on () absent(coordd_up)
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "No server metrics are available"
          description: "No agent of this cluster is scraped for /metrics/servers, or none responds, so the other server alerts can't fire."
          runbook_url: docs/troubleshooting.md#metrics-are-missing

      - alert: CoorddScrapeFails
        expr: up{job=~"coordd.*"} == 0
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} can't be scraped for the job {{ $labels.job }}"
          description: "Prometheus' Targets page shows the error."
          runbook_url: docs/troubleshooting.md#metrics-are-missing

      - alert: CoorddClustersMixed
        expr: |
          count without (cluster_id) (
            group without (instance, name) (
              coordd_up * on (job, cluster, instance, name) group_left (cluster_id) coordd_info{cluster_id!=""}
            )
          ) > 1
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Servers of {{ $value }} clusters have the same labels"
          description: "One cluster can hide the other's outage. Give the targets of each cluster their own `cluster` label."
          runbook_url: docs/troubleshooting.md#metrics-are-missing

      # --- Cluster identity and access control ---

      # An id that is less than an hour old has replaced another. The outage in between may last up to a day.
      - alert: CoorddClusterIdChanged
        expr: |
          group without (instance, name) (
            coordd_up
            and on (job, cluster, instance) (
              coordd_info{cluster_id!=""}
              unless on (job, cluster, instance, cluster_id) last_over_time(coordd_info[1d] offset 1h)
            )
            and on (job, cluster, instance) (
              last_over_time(coordd_info{cluster_id!=""}[1d])
              unless on (job, cluster, instance, cluster_id) coordd_info
            )
          )
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The cluster was bootstrapped again"
          description: "Its id has changed. Unless an operator recovered it, it has none of its former data."
          runbook_url: docs/troubleshooting.md#the-cluster-id-has-changed

      # Only a leader counts: a server that waits for the bootstrap, or to be added, also reports 0.
      - alert: CoorddAclDisabled
        expr: |
          min without (instance, name) (coordd_acl_enabled and on (job, cluster, instance, name) coordd_info{role="leader"}) == 0
          and
          max without (instance, name) (max_over_time(coordd_acl_enabled[7d])) == 1
        for: 30s
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Access control is off: anyone may read and write"
          description: "It was on within the last seven days."
          runbook_url: docs/troubleshooting.md#access-control-is-off

      - alert: CoorddDuplicateCluster
        expr: max without (instance, name) (coordd_foreign_clusters) > 0
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Another cluster has this cluster's name"
          description: "Clients may write to either. The servers' logs show the id, age and index of both."
          runbook_url: docs/troubleshooting.md#two-clusters-have-the-same-name

      - alert: CoorddAgentsRefuseCluster
        expr: count without (instance) (coordd_agent_cluster_refused == 1)
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} of the agents refuse a new cluster without access control"
          description: "They answer from their caches, and writes fail. `coordctl info problem` on their hosts names the cluster."
          runbook_url: docs/troubleshooting.md#access-control-is-off

      # --- Servers and quorum ---

      # An agent that reaches no server may have an outdated list of them, so it counts only if no agent reaches one.
      - alert: CoorddServerDown
        expr: |
          max without (instance) (
            coordd_up
            and ignoring (name)
            max without (name) (coordd_up) == ignoring (instance) group_left max without (instance, name) (coordd_up)
          ) == 0
        for: 1m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} does not answer"
          description: "See its log; `coordctl operator raft list-peers` shows the state of the others."
          runbook_url: docs/troubleshooting.md#a-server-is-down

      - alert: CoorddServerComesAndGoes
        expr: |
          min without (instance) (changes(coordd_up[15m])) >= 4
          or
          max without (instance) (resets(coordd_uptime_seconds[15m])) >= 3
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} repeatedly exits or becomes unreachable"
          description: "See its log, and how often its supervisor has started it."
          runbook_url: docs/troubleshooting.md#a-server-is-down

      # If no agent reaches the leader, most voters must know it. A server that can't campaign remembers a lost leader.
      - alert: CoorddNoLeader
        expr: |
          group without (instance, name) (coordd_up)
          unless
          group without (instance, name) (coordd_up and on (job, cluster, instance, name) coordd_info{role="leader"})
          unless
          2 * count without (name) (max without (instance) (coordd_has_leader == 1 and coordd_voter == 1))
            > count without (name) (max without (instance) (coordd_voter == 1))
        for: 30s
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader: writes fail"
          description: "A majority of the servers must run and reach each other."
          runbook_url: docs/troubleshooting.md#no-leader

      - alert: CoorddServerHasNoLeader
        expr: |
          max without (instance) (coordd_has_leader) == 0
          and ignoring (name)
          group without (instance, name) (coordd_up and on (job, cluster, instance, name) coordd_info{role="leader"})
        for: 1m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} is cut off from the leader"
          description: "It runs, but does not count toward the quorum. Check the network between the servers, and its log."
          runbook_url: docs/troubleshooting.md#a-server-is-cut-off

      # A healthy cluster of one or two servers tolerates no failure either, and raises no alert.
      - alert: CoorddNoFailureTolerance
        expr: |
          max without (instance, name) (coordd_autopilot_failure_tolerance) == 0
          and
          max without (instance, name) (coordd_autopilot_healthy) == 0
        for: 5m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The cluster loses its quorum if one more server fails"
          description: "`coordctl operator autopilot` shows which servers are unhealthy."
          runbook_url: docs/troubleshooting.md#no-failure-tolerance

      - alert: CoorddTooFewVoters
        expr: |
          max without (instance, name) (coordd_autopilot_standbys) > 0
          and
          max without (instance, name) (coordd_autopilot_failure_tolerance) == 0
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The cluster tolerates no failure, although {{ $value }} of its servers are healthy standbys"
          description: "A standby can't take over once the quorum is lost. Raise autopilot's MinQuorum."
          runbook_url: docs/troubleshooting.md#no-failure-tolerance

      - alert: CoorddElections
        expr: sum without (name) (max without (instance) (increase(coordd_elections_won_total[15m]))) > 3
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The leader changes frequently"
          description: "Slow disks, a busy machine or a bad network: compare coordd_fsync_duration_seconds and coordd_loop_turn_duration_seconds."
          runbook_url: docs/troubleshooting.md#a-slow-or-overloaded-cluster

      - alert: CoorddSlowWrites
        expr: |
          histogram_quantile(0.99, sum without (instance, name) (rate(coordd_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Writes take {{ $value | humanizeDuration }}"
          description: "If coordd_fsync_duration_seconds is as high, the disk is the reason."
          runbook_url: docs/troubleshooting.md#a-slow-or-overloaded-cluster

      - alert: CoorddServerBehind
        expr: |
          max without (instance, name) (coordd_commit_index)
          - ignoring (name) group_right
          max without (instance) (coordd_applied_index) > 10000
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} is {{ $value }} entries behind"
          description: "Check its disk, CPU and network."
          runbook_url: docs/troubleshooting.md#a-slow-or-overloaded-cluster

      - alert: CoorddRequestsRefused
        expr: max without (instance) (rate(coordd_requests_refused_total[5m])) > 1
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} refuses requests because it is overloaded"
          description: "Its clients were told to retry."
          runbook_url: docs/troubleshooting.md#a-slow-or-overloaded-cluster

      - alert: CoorddClockWrong
        expr: max without (instance) (abs(coordd_clock_ahead_seconds)) > 5
        for: 1m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The clock of server {{ $labels.name }} is {{ $value | humanizeDuration }} away from the others'"
          description: "Check its time synchronization. The expiry of tokens and certificates depends on it."
          runbook_url: docs/troubleshooting.md#clock-skew

      # --- Disks and data ---

      - alert: CoorddDiskFull
        expr: max without (instance) (coordd_disk_full) == 1
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The disk of server {{ $labels.name }} is full: others do its work"
          description: "`coordctl members` says how much must become free: delete keys or services, or make the volume larger."
          runbook_url: docs/troubleshooting.md#a-full-disk

      - alert: CoorddDisksFull
        expr: |
          count without (name) (max without (instance) (coordd_disk_full unless coordd_voter == 0) == 1)
          >=
          count without (name) (group without (instance) (coordd_up unless coordd_voter == 0)) / 2
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The disks of {{ $value }} servers are full: writes are refused"
          description: "New instances and maintenance don't reach DNS, and failures do only while the reserve lasts. `coordctl members` says how much must become free: delete keys or services, or make the volumes larger."
          runbook_url: docs/troubleshooting.md#a-full-disk

      - alert: CoorddExpiryPostponed
        expr: max without (instance, name) (coordd_expiries_postponed) > 0
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} leases or sessions can't expire: the servers' disks have no space for that"
          description: "Their keys and locks remain. Delete keys, or make the volumes larger."
          runbook_url: docs/troubleshooting.md#a-full-disk

      - alert: CoorddDiskLow
        expr: min without (instance) (coordd_disk_free_bytes unless coordd_disk_full == 1) < 1073741824
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The disk of server {{ $labels.name }} is nearly full"
          description: "{{ $value | humanize1024 }}B are free."
          runbook_url: docs/troubleshooting.md#a-full-disk

      - alert: CoorddQuotaNearlyFull
        expr: max without (instance) (coordd_quota_used_bytes / coordd_quota_max_bytes) >= 0.9
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The keys under {{ $labels.prefix }} use {{ $value | humanizePercentage }} of their quota"
          description: "At the limit, writes that add data there are refused. Delete keys, or raise the quota."
          runbook_url: docs/troubleshooting.md#a-storage-quota-is-exceeded

      - alert: CoorddDiskSlow
        expr: max without (instance) (coordd_disk_slow_seconds) > 0
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The disk of server {{ $labels.name }} is slow"
          description: "Its last write took {{ $value | humanizeDuration }}. If it is the leader, transfer leadership."
          runbook_url: docs/troubleshooting.md#a-slow-disk

      # `increase` misses a counter that was above 0 at its first scrape.
      - alert: CoorddStateLost
        expr: |
          max without (instance) (increase(coordd_states_lost_total[1h])) > 0
          or
          max without (instance) (
            coordd_states_lost_total > 0
            unless ignoring (instance) last_over_time(coordd_states_lost_total[10m] offset 1h)
          )
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} has lost its state"
          description: "It resyncs from the leader automatically. Check its disk and memory."
          runbook_url: docs/troubleshooting.md#damaged-files

      - alert: CoorddStateDamagedAtStart
        expr: max without (instance) (coordd_state_damaged_at_start == 1 and coordd_uptime_seconds < 3600)
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} was started with a damaged state"
          description: "It resyncs from the leader automatically. Check its disk and memory."
          runbook_url: docs/troubleshooting.md#damaged-files

      - alert: CoorddOldData
        expr: max without (instance) (coordd_entries_forgotten > 0 and coordd_uptime_seconds < 3600)
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} was started without {{ $value }} entries that it had acknowledged"
          description: "Its data directory is an older copy, or its disk lost them. The leader has resent them."
          runbook_url: docs/troubleshooting.md#damaged-files

      # `scrub_interval_s` is at most a day.
      - alert: CoorddScrubOverdue
        expr: max without (instance) (coordd_scrub_age_seconds) > 36 * 3600
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The state of server {{ $labels.name }} was last verified {{ $value | humanizeDuration }} ago"
          description: "Damage to its file may go unnoticed. Look for `scrub failed` in its log."
          runbook_url: docs/troubleshooting.md#a-scrub-is-overdue

      # Every server holds the next upgrade, so only a level below the one that all servers support counts.
      # The offset, unlike a long `for`, is not reset by a failed scrape.
      - alert: CoorddUpgradeNotFinalized
        expr: |
          max without (instance, name) (coordd_feature_level)
            < min without (instance, name) (coordd_feature_level_supported)
          and
          max without (instance, name) (coordd_feature_level)
            < min without (instance, name) (last_over_time(coordd_feature_level_supported[1h] offset 7d))
          and
          max without (instance, name) (coordd_upgrade_held) == 1
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "An upgrade has been held at feature level {{ $value }} for seven days"
          description: "Features and fixes that need the new level wait for `coordctl operator upgrade finalize`."
          runbook_url: docs/troubleshooting.md#an-upgrade-is-not-finalized

      # Daily backups have two hours to spare, as do those of targets with the label `backups: hourly`.
      # `min` ignores a server that lags.
      - alert: CoorddBackupOverdue
        expr: |
          min without (instance, name) (coordd_backup_age_seconds) > 26 * 3600
          or
          min without (instance, name) (coordd_backup_age_seconds{backups="hourly"}) > 3 * 3600
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "No backup has completed for {{ $value | humanizeDuration }}"
          description: "See the log of the job that runs `coordctl backup save`, or set one up."
          runbook_url: docs/troubleshooting.md#a-backup-is-overdue

      # An archiver polls the leader every second, even in an idle cluster.
      - alert: CoorddArchiverStopped
        expr: |
          max without (instance, name) (
            rate(coordd_archiver_polls_total[3m]) and on (job, cluster, instance, name) coordd_info{role="leader"}
          ) == 0
          and
          max without (instance, name) (increase(coordd_archiver_polls_total[2d])) > 0
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The log is no longer archived: a restore would lack all writes since the last backup"
          description: "See the log of `coordctl backup follow`, the unit coordd-backup-log."
          runbook_url: docs/troubleshooting.md#the-archiver-has-stopped

      - alert: CoorddDigestsDiffer
        expr: |
          max without (instance, name) (increase(coordd_digests_differed_total[1h])) > 0
          or
          max without (instance, name) (
            coordd_digests_differed_total > 0
            unless ignoring (instance) last_over_time(coordd_digests_differed_total[10m] offset 1h)
          )
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The states of the servers differed"
          description: "Look for `states differ` in their logs. A server that the majority contradicts resyncs automatically."
          runbook_url: docs/troubleshooting.md#the-servers-states-differ

      # --- Datacenters, Raft groups and mirrors ---

      - alert: CoorddDatacenterCutOff
        expr: |
          count without (name) (
            group without (instance) (
              coordd_up * on (job, cluster, instance, name) group_left (lost_datacenters) coordd_info{lost_datacenters!=""}
            )
          )
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.lost_datacenters }} can't be reached by {{ $value }} of the servers here"
          description: "`coordctl datacenter list` says why. Local requests are unaffected."
          runbook_url: docs/troubleshooting.md#datacenters-groups-and-mirrors

      - alert: CoorddDatacenterSlow
        expr: max without (instance, name) (coordd_datacenter_round_trip_seconds) > 1
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The round trip to another datacenter takes {{ $value | humanizeDuration }}"
          description: "`coordctl datacenter list` shows which."
          runbook_url: docs/troubleshooting.md#datacenters-groups-and-mirrors

      - alert: CoorddDatacenterRefused
        expr: max without (instance) (rate(coordd_datacenter_refused_total[5m])) > 1
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} can't forward requests to another datacenter"
          description: "There is no path, or there are too many: `coordctl datacenter list` shows it."
          runbook_url: docs/troubleshooting.md#datacenters-groups-and-mirrors

      - alert: CoorddGroupCutOff
        expr: |
          count without (name) (
            group without (instance) (
              coordd_up * on (job, cluster, instance, name) group_left (lost_groups) coordd_info{lost_groups!=""}
            )
          )
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The groups {{ $labels.lost_groups }} can't be reached by {{ $value }} of the servers"
          description: "Their keys can't be used if no client reaches them: `coordctl group list` says why."
          runbook_url: docs/troubleshooting.md#datacenters-groups-and-mirrors

      - alert: CoorddCopyFails
        expr: |
          max without (instance, name) (coordd_copies_failing) > 0
          unless
          max without (instance, name) (coordd_datacenters_cut) > 0
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Mirroring fails or needs confirmation for {{ $value }} prefixes"
          description: "`coordctl kv mirrors` shows which and why."
          runbook_url: docs/troubleshooting.md#datacenters-groups-and-mirrors

      - alert: CoorddCopyBehind
        expr: |
          max without (instance, name) (coordd_copy_behind_seconds) > 60
          unless
          max without (instance, name) (coordd_datacenters_cut) > 0
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Keys mirrored from another datacenter are {{ $value | humanizeDuration }} old"
          description: "`coordctl kv mirrors` shows which."
          runbook_url: docs/troubleshooting.md#datacenters-groups-and-mirrors

      # --- Agents and services ---

      - alert: CoorddAgentCutOff
        expr: coordd_agent_servers_connected == 0
        for: 1m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} reaches no server"
          description: "Its services turn critical for others; it keeps answering from its cache."
          runbook_url: docs/troubleshooting.md#an-agent-reaches-no-server

      # The alert omits the label `problem`, because each change of its text would restart `for`.
      - alert: CoorddAgentProblem
        expr: coordd_agent_servers_connected == 1 and on (job, cluster, instance) coordd_agent_info{problem!=""}
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} can't sync with the servers"
          description: "`coordctl info problem` on its host says why."
          runbook_url: docs/troubleshooting.md#an-agent-has-a-problem

      - alert: CoorddAgentViewsStale
        expr: coordd_agent_views_oldest_seconds > 30 or coordd_agent_cache_expired == 1
        for: 1m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} has stale views"
          description: "Its DNS answers, cached reads or watches miss changes. `coordctl info` on its host shows their age."
          runbook_url: docs/troubleshooting.md#stale-views

      # Each route is evaluated separately, so that cached reads don't hide failing writes. The routes that are left out
      # answer 503 for an unhealthy service or agent, or Unknown for every error, including a client's own.
      - alert: CoorddAgentRequestsFail
        expr: |
          sum without (api, route) (
            rate(coordd_agent_api_errors_total{route!~"GET /v1/(agent/health/service/.*|coordd/ready)|(Election|Lock|Watch)/.*"}[5m]) > 0.1
            > 0.05 * sum without (code) (rate(coordd_agent_api_requests_total[5m]))
          )
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} fails {{ $value | humanize }} requests per second"
          description: "`coordd_agent_api_requests_total` shows their routes and status codes."
          runbook_url: docs/troubleshooting.md#requests-to-an-agent-fail

      - alert: CoorddCertificateExpires
        expr: coordd_agent_certificate_expires_seconds < 30 * 86400
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "A certificate for HTTPS of the agent {{ $labels.instance }} expires in less than 30 days"
          description: "Replace its file; the agent loads it within seconds. TLS handshakes fail once it has expired."
          runbook_url: docs/troubleshooting.md#a-certificate-expires

      - alert: CoorddServiceDown
        expr: min without (instance) (sum without (status) (coordd_service_instances{status=~"passing|warning"})) == 0
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} has no healthy instance"
          description: "`coordctl resolve {{ $labels.service }} --trace` shows why."
          runbook_url: docs/troubleshooting.md#a-service-has-no-healthy-instance
