# Alert rules for Prometheus (rule_files). Every node is a target: swarmlet update --metrics.
groups:
  - name: swarmlet
    rules:
      - alert: NoLeader
        expr: max(swarmlet_raft_has_leader) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No manager knows a leader; tasks continue, but nothing can be changed
          description: Start the missing managers.

      - alert: Problem
        expr: sum by (kind) (swarmlet_problems) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} problems of the kind {{ $labels.kind }}"
          description: "`swarmlet status` shows them, with the commands that help."

      - alert: NodeDown
        expr: swarmlet_nodes{state="down"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down"
          description: "`swarmlet node ls` shows them. Their tasks have moved to other nodes."

      - alert: ServiceShort
        expr: swarmlet_service_tasks_running < swarmlet_service_tasks_wanted
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} runs only {{ $value }} tasks, fewer than it should"
          description: "`swarmlet service why {{ $labels.service }}` shows the reason."

      - alert: NetworkFailing
        expr: swarmlet_network_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not forward packets as planned"
          description: "`swarmlet network doctor` shows the reason."

      - alert: ManagerBehind
        expr: swarmlet_raft_lag_entries > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is {{ $value }} log entries behind the leader"

      - alert: AuditLogFailing
        expr: swarmlet_audit_log_failing == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log, and refuses the changes of deployers"

      - alert: SlowDisk
        expr: rate(swarmlet_raft_sync_seconds_total[5m]) / rate(swarmlet_raft_syncs_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A write to the Raft log takes {{ $value }} s on {{ $labels.instance }}, which slows down every change"

      - alert: JobFailed
        expr: increase(swarmlet_job_runs_total{state="failed"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A run of {{ $labels.service }} failed in the last hour"
          description: "`swarmlet job history {{ $labels.service }}` shows the reason."

      - alert: ProxyDown
        expr: swarmlet_proxy_running == 0 or swarmlet_proxy_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The HTTP proxy on {{ $labels.instance }} does not serve the present routes"
          description: "`swarmlet route ls` shows the reason."

      - alert: RouteFailing
        expr: sum by (route) (rate(swarmlet_route_errors_total[5m])) / sum by (route) (rate(swarmlet_route_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "More than 5% of the requests to {{ $labels.route }} fail"
