# Alerts for coordd, for Prometheus' `rule_files`. They use the two jobs in docs/cluster.md; adapt the limits to your disks.
groups:
  - name: coordd
    rules:
      - alert: CoorddServerDown
        expr: coordd_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} does not answer"
          description: "See its log; `coordctl operator raft list-peers` shows the state of the others."

      - alert: CoorddServerComesAndGoes
        expr: changes(coordd_up[15m]) >= 4 or resets(coordd_uptime_seconds[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} repeatedly exits or becomes unreachable"
          description: "See its log, and how often its supervisor has started it."

      - alert: CoorddNoFigures
        expr: absent(coordd_up)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No server metrics are available"
          description: "No agent is scraped for /metrics/servers, or none responds, so the other server alerts can't fire."

      - alert: CoorddNoLeader
        expr: count(coordd_up) unless on() count(coordd_info{role="leader"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader: writes fail"
          description: "A majority of the servers must run and reach each other."

      - alert: CoorddElections
        expr: sum(increase(coordd_elections_won_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "The leader changes frequently"
          description: "Slow disks, a busy machine or a bad network: compare coordd_fsync_duration_seconds and coordd_loop_turn_duration_seconds."

      - alert: CoorddSlowWrites
        expr: histogram_quantile(0.99, sum by (le) (rate(coordd_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes take {{ $value | humanizeDuration }}"
          description: "If coordd_fsync_duration_seconds is as high, the disk is the reason."

      - alert: CoorddServerBehind
        expr: scalar(max(coordd_commit_index)) - coordd_applied_index > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} is {{ $value }} entries behind"

      - alert: CoorddStateLost
        expr: increase(coordd_states_lost_total[1h]) > 0 or (coordd_states_lost_total > 0 unless coordd_states_lost_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} has lost its state"
          description: "It resyncs from the leader automatically. Check its disk and memory."

      - alert: CoorddStateDamagedAtStart
        expr: coordd_state_damaged_at_start == 1 and coordd_uptime_seconds < 3600
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} was started with a damaged state"
          description: "It resyncs from the leader automatically. Check its disk and memory."

      - alert: CoorddRequestsRefused
        expr: rate(coordd_requests_refused_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} refuses requests because it is overloaded"

      - alert: CoorddDiskFull
        expr: coordd_disk_full == 1
        labels: {severity: warning}
        annotations:
          summary: "The disk of server {{ $labels.name }} is full: others do its work"
          description: "`coordctl members` says how much must become free: delete keys or services, or make the volume larger."

      - alert: CoorddDisksFull
        expr: count(coordd_disk_full == 1) >= count(coordd_up) / 2
        labels: {severity: critical}
        annotations:
          summary: "The disks of {{ $value }} servers are full: writes are refused"
          description: "`coordctl members` says how much must become free: delete keys or services, or make the volumes larger."

      - alert: CoorddDiskLow
        expr: coordd_disk_free_bytes < 1073741824 unless coordd_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of server {{ $labels.name }} is nearly full"

      - alert: CoorddClockWrong
        expr: abs(coordd_clock_ahead_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of server {{ $labels.name }} is {{ $value | humanizeDuration }} away from the others'"
          description: "Check its time synchronization. The expiry of tokens and certificates depends on it."

      - alert: CoorddOldData
        expr: coordd_entries_forgotten > 0 and coordd_uptime_seconds < 3600
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} was started without {{ $value }} entries that it had acknowledged"
          description: "Its data directory is an older copy, or its disk lost them. The leader has resent them: see docs/troubleshooting.md, Damaged files."

      - alert: CoorddDatacenterCutOff
        expr: count by (lost_datacenters) (coordd_info{lost_datacenters!=""})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.lost_datacenters }} can't be reached by {{ $value }} of the servers here"
          description: "`coordctl datacenter list` says why. Local requests are unaffected: see docs/datacenters.md."

      - alert: CoorddDatacenterSlow
        expr: max(coordd_datacenter_round_trip_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The round trip to another datacenter takes {{ $value | humanizeDuration }}"

      - alert: CoorddDatacenterRefused
        expr: rate(coordd_datacenter_refused_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.name }} can't forward requests to another datacenter"
          description: "There is no path, or there are too many: `coordctl datacenter list` shows it."

      - alert: CoorddGroupCutOff
        expr: count by (lost_groups) (coordd_info{lost_groups!=""})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The groups {{ $labels.lost_groups }} can't be reached by {{ $value }} of the servers"
          description: "Their keys can't be used if no client reaches them: `coordctl group list` says why. See docs/groups.md."

      - alert: CoorddCopyFails
        expr: max(coordd_copies_failing) > 0 unless on() max(coordd_datacenters_cut) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Mirroring fails or needs confirmation for {{ $value }} prefixes"
          description: "`coordctl kv mirrors` shows which and why: see docs/datacenters.md."

      - alert: CoorddCopyBehind
        expr: max(coordd_copy_behind_seconds) > 60 unless on() max(coordd_datacenters_cut) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Keys mirrored from another datacenter are {{ $value | humanizeDuration }} old"
          description: "`coordctl kv mirrors` shows which: see docs/datacenters.md."

      - alert: CoorddAgentCutOff
        expr: coordd_agent_servers_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} reaches no server"
          description: "Its services turn critical for others; it keeps answering from its cache."

      - alert: CoorddCertificateExpires
        expr: coordd_agent_certificate_expires_seconds < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate for HTTPS of the agent {{ $labels.instance }} expires in less than 30 days"
          description: "Replace it, and send SIGHUP to the agent. TLS handshakes fail once it has expired."
