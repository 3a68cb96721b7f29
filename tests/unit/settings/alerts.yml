# What the example alerts say about figures as servers tell them: `promtool test rules tests/unit/settings/alerts.yml`.
rule_files: [../../../configs/prometheus-rules.yml]
evaluation_interval: 15s

tests:
  - name: all is well, and each server is restarted once for an upgrade
    interval: 15s
    input_series:
      - {series: 'coordd_up{name="a"}', values: "1x20 0 1x200"}
      - {series: 'coordd_up{name="b"}', values: "1x40 0 1x180"}
      - {series: 'coordd_info{name="a",role="leader"}', values: "1x20 _ _x200"}
      - {series: 'coordd_info{name="b",role="leader"}', values: "_x20 1x19 _ 1x180"}
      - {series: 'coordd_uptime_seconds{name="a"}', values: "9000+15x20 _ 1+15x200"}
      - {series: 'coordd_uptime_seconds{name="b"}', values: "9000+15x40 _ 1+15x180"}
      - {series: 'coordd_states_lost_total{name="a"}', values: "0x220"}
      - {series: 'coordd_state_damaged_at_start{name="a"}', values: "0x220"}
    alert_rule_test:
      - {eval_time: 15m, alertname: CoorddServerComesAndGoes, exp_alerts: []}
      - {eval_time: 15m, alertname: CoorddNoLeader, exp_alerts: []}
      - {eval_time: 15m, alertname: CoorddServerDown, exp_alerts: []}
      - {eval_time: 15m, alertname: CoorddNoFigures, exp_alerts: []}
      - {eval_time: 15m, alertname: CoorddStateLost, exp_alerts: []}
      - {eval_time: 15m, alertname: CoorddStateDamagedAtStart, exp_alerts: []}

  - name: one of three servers is dead, and another one leads
    interval: 15s
    input_series:
      - {series: 'coordd_up{name="a"}', values: "1x20"}
      - {series: 'coordd_up{name="b"}', values: "1x20"}
      - {series: 'coordd_up{name="c"}', values: "0x20"}
      - {series: 'coordd_info{name="a",role="leader"}', values: "_x20"}
      - {series: 'coordd_info{name="b",role="leader"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 3m
        alertname: CoorddServerDown
        exp_alerts:
          - exp_labels: {severity: warning, name: c}
            exp_annotations:
              summary: Server c does not answer
              description: See its log; `coordctl operator raft list-peers` shows the state of the others.
      - {eval_time: 3m, alertname: CoorddNoLeader, exp_alerts: []}

  - name: no server answers
    interval: 15s
    input_series:
      - {series: 'coordd_up{name="a"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 3m
        alertname: CoorddNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "The cluster has no leader: writes fail"
              description: A majority of the servers must run and reach each other.

  - name: nobody is asked for figures, which says nothing about leaders
    interval: 15s
    input_series: []
    alert_rule_test:
      - {eval_time: 10m, alertname: CoorddNoLeader, exp_alerts: []}
      - eval_time: 10m
        alertname: CoorddNoFigures
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: No server metrics are available
              description: "No agent is scraped for /metrics/servers, or none responds, so the other server alerts can't fire."

  - name: a server ends every two minutes, once between two looks at it; another one is cut off again and again
    interval: 15s
    input_series:
      - {series: 'coordd_up{name="a"}', values: "1x60"}
      - {series: 'coordd_uptime_seconds{name="a"}', values: "1+15x7 1+15x7 1+15x7 1+15x7 1+15x7"}
      - {series: 'coordd_up{name="b"}', values: "1 1 0 1 1 0 1 1 0 1 1 0 1x40"}
    alert_rule_test:
      - eval_time: 9m
        alertname: CoorddServerComesAndGoes
        exp_alerts:
          - exp_labels: {severity: warning, name: a}
            exp_annotations:
              summary: Server a repeatedly exits or becomes unreachable
              description: See its log, and how often its supervisor has started it.
          - exp_labels: {severity: warning, name: b}
            exp_annotations:
              summary: Server b repeatedly exits or becomes unreachable
              description: See its log, and how often its supervisor has started it.

  - name: a state is lost while the server runs; another one was lost before the server was looked at first
    interval: 15s
    input_series:
      - {series: 'coordd_states_lost_total{name="a"}', values: "0x20 1x400"}
      - {series: 'coordd_states_lost_total{name="b"}', values: "_x20 1x400"}
    alert_rule_test:
      - eval_time: 10m
        alertname: CoorddStateLost
        exp_alerts:
          - exp_labels: {severity: warning, name: a}
            exp_annotations:
              summary: Server a has lost its state
              description: It resyncs from the leader automatically. Check its disk and memory.
          - exp_labels: {severity: warning, name: b}
            exp_annotations:
              summary: Server b has lost its state
              description: It resyncs from the leader automatically. Check its disk and memory.
      - {eval_time: 90m, alertname: CoorddStateLost, exp_alerts: []}

  - name: a server was started with a damaged state
    interval: 15s
    input_series:
      - {series: 'coordd_state_damaged_at_start{name="a"}', values: "1x400"}
      - {series: 'coordd_uptime_seconds{name="a"}', values: "2+15x400"}
    alert_rule_test:
      - eval_time: 1m
        alertname: CoorddStateDamagedAtStart
        exp_alerts:
          - exp_labels: {severity: warning, name: a}
            exp_annotations:
              summary: Server a was started with a damaged state
              description: It resyncs from the leader automatically. Check its disk and memory.
      - {eval_time: 90m, alertname: CoorddStateDamagedAtStart, exp_alerts: []}

  - name: a certificate expires
    interval: 15s
    input_series:
      - {series: 'coordd_agent_certificate_expires_seconds{instance="a"}', values: "2591000x8"}
      - {series: 'coordd_agent_certificate_expires_seconds{instance="b"}', values: "2593000x8"}
    alert_rule_test:
      - eval_time: 1m
        alertname: CoorddCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A certificate for HTTPS of the agent a expires in less than 30 days
              description: Replace it, and send SIGHUP to the agent. TLS handshakes fail once it has expired.

  - name: a full disk, a wrong clock, and a server that was started from an old copy
    interval: 15s
    input_series:
      - {series: 'coordd_disk_full{name="a"}', values: "1x20"}
      - {series: 'coordd_disk_free_bytes{name="a"}', values: "1000x20"}
      - {series: 'coordd_disk_full{name="b"}', values: "0x20"}
      - {series: 'coordd_disk_free_bytes{name="b"}', values: "1000x20"}
      - {series: 'coordd_clock_ahead_seconds{name="a"}', values: "0x20"}
      - {series: 'coordd_clock_ahead_seconds{name="b"}', values: "-7200x20"}
      - {series: 'coordd_entries_forgotten{name="a"}', values: "0x20"}
      - {series: 'coordd_entries_forgotten{name="b"}', values: "7x20"}
      - {series: 'coordd_uptime_seconds{name="a"}', values: "1+15x20"}
      - {series: 'coordd_uptime_seconds{name="b"}', values: "1+15x20"}
    alert_rule_test:
      - eval_time: 3m
        alertname: CoorddDiskFull
        exp_alerts:
          - exp_labels: {severity: warning, name: a}
            exp_annotations:
              summary: "The disk of server a is full: others do its work"
              description: "`coordctl members` says how much must become free: delete keys or services, or make the volume larger."
      - eval_time: 3m
        alertname: CoorddDiskLow
        exp_alerts:
          - exp_labels: {severity: critical, name: b}
            exp_annotations:
              summary: "The disk of server b is nearly full"
      - eval_time: 3m
        alertname: CoorddClockWrong
        exp_alerts:
          - exp_labels: {severity: warning, name: b}
            exp_annotations:
              summary: "The clock of server b is 2h 0m 0s away from the others'"
              description: "Check its time synchronization. The expiry of tokens and certificates depends on it."
      - eval_time: 3m
        alertname: CoorddOldData
        exp_alerts:
          - exp_labels: {severity: warning, name: b}
            exp_annotations:
              summary: "Server b was started without 7 entries that it had acknowledged"
              description: "Its data directory is an older copy, or its disk lost them. The leader has resent them: see docs/troubleshooting.md, Damaged files."

  - name: one of the groups can't be reached, after another one was founded
    interval: 15s
    input_series:
      - {series: 'coordd_info{name="a",lost_groups="metrics"}', values: "_x20 1x4 _x20 1x20"}
    alert_rule_test:
      - {eval_time: 6m, alertname: CoorddGroupCutOff, exp_alerts: []}
      - eval_time: 15m
        alertname: CoorddGroupCutOff
        exp_alerts:
          - exp_labels: {severity: warning, lost_groups: metrics}
            exp_annotations:
              summary: The groups metrics can't be reached by 1 of the servers
              description: "Their keys can't be used if no client reaches them: `coordctl group list` says why. See docs/groups.md."

  - name: "another datacenter is dead: one alert, with its name"
    interval: 15s
    input_series:
      - {series: 'coordd_info{name="a",lost_datacenters="dc2"}', values: "1x40"}
      - {series: 'coordd_info{name="b",lost_datacenters="dc2"}', values: "1x40"}
      - {series: 'coordd_datacenters_cut{name="a"}', values: "1x40"}
      - {series: 'coordd_copies_failing{name="a"}', values: "1x40"}
      - {series: 'coordd_copy_behind_seconds{name="a"}', values: "0+15x40"}
    alert_rule_test:
      - eval_time: 8m
        alertname: CoorddDatacenterCutOff
        exp_alerts:
          - exp_labels: {severity: warning, lost_datacenters: dc2}
            exp_annotations:
              summary: dc2 can't be reached by 2 of the servers here
              description: "`coordctl datacenter list` says why. Local requests are unaffected: see docs/datacenters.md."
      - {eval_time: 8m, alertname: CoorddCopyFails, exp_alerts: []}
      - {eval_time: 8m, alertname: CoorddCopyBehind, exp_alerts: []}
