# Prometheus alerts for p2pfl-node. List this file under rule_files in prometheus.yml, and scrape every node:
# operator.metrics in node.toml enables the endpoint. Use one Prometheus job per cluster, with no other targets.
groups:
  - name: p2pfl-node
    rules:
      # Nodes that are down have no metrics. After a day of that, only the alert itself identifies their job.
      - alert: P2pflNoLeader
        expr: >-
          (count by (job) (count_over_time(p2pfl_ready[1d]))
          or (count by (job) (up) and on (job) count_over_time(ALERTS{alertname="P2pflNoLeader"}[1d])))
          unless on (job) max by (job) (p2pfl_ready) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader, or all its scraped nodes are down"
          description: "Run p2pfl-node status on any node to see which nodes are unreachable and what to do."

      - alert: P2pflOneMoreFailureStopsCluster
        expr: >-
          max by (job) (p2pfl_spare_members) == 0
          and on (job) max by (job) (p2pfl_ready) == 1
          and on (job) min by (job) (p2pfl_peer_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} loses its quorum if one more node fails"
          description: "Start the nodes that are down, and do not restart any other node until they are up."

      - alert: P2pflNodeDown
        expr: max by (job, peer) (p2pfl_peer_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is down"
          description: "No node can reach it. Start it, or fix its network if it is running. p2pfl-node status on that machine shows which peers it reaches."

      - alert: P2pflSiteMissing
        expr: >-
          max by (job, site) (p2pfl_site_missing) == 1
          unless on (job, site) label_replace(max by (job, peer) (p2pfl_peer_up) == 0, "site", "$1", "peer", "(.+)")
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }} is up, but is not contributing to rounds"
          description: "p2pfl-node status shows the reason on any node, and the details on {{ $labels.site }}."

      # The window keeps the alert pending for a site that takes part in only some rounds.
      - alert: P2pflSiteLeftOut
        expr: >-
          max by (job, study, site) (max_over_time(p2pfl_site_left_out[15m])) == 1
          unless on (job, site) label_replace(max by (job, peer) (max_over_time(p2pfl_peer_up[15m])) == 0, "site", "$1", "peer", "(.+)")
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }} is left out of rounds of the study {{ $labels.study }}"
          description: >-
            {{ with printf "max(p2pfl_site_rounds{job=%q,study=%q,site=%q,outcome='present'})" $labels.job $labels.study $labels.site | query }}It took part in {{ . | first | value }}
            of {{ printf "max(sum without (outcome) (p2pfl_site_rounds{job=%q,study=%q,site=%q}))" $labels.job $labels.study $labels.site | query | first | value }} rounds.{{ end }}
            p2pfl-node study show {{ $labels.study }} lists the reasons.

      - alert: P2pflUpdatesMissing
        expr: max by (job, study) (max_over_time(p2pfl_study_problem{kind="updates-missing"}[15m]))
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Rounds of the study {{ $labels.study }} lack updates that were rejected or lost in transit"
          description: "Sealed updates are anonymous. p2pfl-node status and the log on the sender show the cause."

      # The metric counts only time in which enough sites were able to train, so it excludes time outside training hours.
      # It also excludes the interval between rounds and the round deadline.
      - alert: P2pflNoNewModel
        expr: max by (job) (p2pfl_overdue_seconds) > 6 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is {{ $value | humanizeDuration }} overdue for a new model"
          description: "p2pfl-node status on the leader shows what training is waiting for."

      # Each node allows for the study's interval, its deadline and the sites' training hours before it reports a stall.
      # The expression leaves out the sites, so that a change among them does not restart the alert.
      - alert: P2pflStudyBlocked
        expr: >-
          max by (job, study) (p2pfl_study_problem{kind=~"study-stalled|cohort-.+|result-rejected|model-repeated"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The study {{ $labels.study }} of {{ $labels.job }} commits no model"
          description: >-
            {{ with printf "p2pfl_study_problem{job=%q,study=%q,kind=~'study-stalled|cohort-missing',sites!=''}" $labels.job $labels.study | query }}It waits for {{ . | first | label "sites" }}.{{ else }}No site is known to be the cause.{{ end }}
            p2pfl-node status on any node shows the remedy.

      - alert: P2pflStudyPaused
        expr: max by (job, study) (p2pfl_study_paused_itself)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The study {{ $labels.study }} of {{ $labels.job }} has paused itself"
          description: "p2pfl-node status shows the reason. Remove the cause, then run p2pfl-node study resume {{ $labels.study }}."

      # Each node reports only its own site's decisions.
      - alert: P2pflDecisionDue
        expr: max by (job, site, study, subject) (p2pfl_decision_due)
        for: 1m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.study }} awaits a decision of {{ $labels.site }} ({{ $labels.subject }})"
          description: "On {{ $labels.site }}, review it with p2pfl-node study show {{ $labels.study }}, and approve or refuse it."

      # A node reports an outcome for one hour, so these two alerts resolve by themselves.
      - alert: P2pflStudyFinished
        expr: max by (job, study) (p2pfl_study_ended{outcome="finished"})
        labels: {severity: info}
        annotations:
          summary: "The study {{ $labels.study }} of {{ $labels.job }} has finished"
          description: "p2pfl-node study result {{ $labels.study }} shows its result."

      - alert: P2pflStudyFailed
        expr: max by (job, study) (p2pfl_study_ended{outcome="failed"})
        labels: {severity: warning}
        annotations:
          summary: "The study {{ $labels.study }} of {{ $labels.job }} has failed"
          description: "p2pfl-node study show {{ $labels.study }} shows the cause."

      - alert: P2pflSiteStandsApart
        expr: max by (job, study, sites) (p2pfl_study_problem{kind=~"large-update|update-limited|metrics-outlier"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The updates or metrics of {{ $labels.sites }} stand apart in the study {{ $labels.study }}"
          description: "Either its data differs, or it has a fault. Ask its operator to check its data and its code. p2pfl-node study show {{ $labels.study }} lists each site's results."

      - alert: P2pflFault
        expr: p2pfl_fault{part!="certificate"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a fault: {{ $labels.part }}"
          description: "p2pfl-node status on that machine shows the fault, the affected node and the remedy."

      # With two nodes, or without a majority that agrees, the wrong clock can't be identified, so all nodes are reported.
      - alert: P2pflClockWrong
        expr: max by (job, node) (p2pfl_clock_wrong_seconds) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.node }} differs from the others by {{ $value | humanizeDuration }}"
          description: "Compare the clocks (timedatectl) and enable time synchronization on each machine. Certificates and training hours depend on them."

      - alert: P2pflCertificateExpires
        expr: >-
          p2pfl_certificate_expires_timestamp_seconds - time() < 30 * 86400
          unless p2pfl_certificate_expires_timestamp_seconds - time() > p2pfl_certificate_lifetime_seconds / 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate expires soon, or has expired: {{ $labels.instance }}"
          description: "Renew it (docs/operations/shared-ca.md or docs/operations/consortium.md). Peers reject a node whose certificate has expired."

      - alert: P2pflDiskNearlyFull
        expr: p2pfl_state_free_bytes / p2pfl_state_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its space left"
          description: "Free some space, or retain fewer models (the models section of node.toml). A node with a full disk stops training."
