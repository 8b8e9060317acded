# Prometheus alert rules for the metrics of `etcdmeta agent run --metrics`.
# Give each cluster a job of its own, with only its agents in it, and a name that begins with "etcdmeta".
# One cause gives one alert: each `unless` leaves out what another alert, or a maintenance period, explains.
# A summary looks the node of an agent up, because a label that came and went would restart the alert.
# Each alert names its row of etcdmeta's table of troubles in the label "trouble", and its summary has that row's
# wording. scripts/gen-alerts copies the severities from there, and writes the list in EtcdmetaOtherTrouble.
# To check them: promtool check rules alerts.yml
groups:
  - name: etcdmeta
    rules:
      # Remembers the node of an agent that no longer answers, for as long as it is a target.
      - record: instance:etcdmeta_node_id
        expr: >-
          max by (job, instance) (etcdmeta_node_id)
          or last_over_time(instance:etcdmeta_node_id[6h]) and on (job, instance) up
      - record: instance:etcdmeta_in_maintenance
        expr: >-
          count_values by (job, instance) ("node", instance:etcdmeta_node_id)
          and on (job, node) etcdmeta_maintenance_end_timestamp_seconds
      # Nothing can be changed: etcd is away, has raised an alarm, or has lost data. Each of these has its own alert.
      - record: job:etcdmeta_outage
        expr: >-
          group by (job) (min by (job) (etcdmeta_cache_age_seconds) > 30
          or etcdmeta_etcd_alarms > 0
          or etcdmeta_problem{reason=~"CLUSTER_RESTORED|CLUSTER_DESTROYED"} == 1)
      # After an outage the agents must reconnect, get their leases back, and be scraped again.
      - record: job:etcdmeta_unsettled
        expr: max_over_time(job:etcdmeta_outage[90s])
      # The same, and the seconds before it is clear whether etcd only pauses. Idle agents check it every 3 s.
      - record: job:etcdmeta_interrupted
        expr: job:etcdmeta_unsettled or group by (job) (min by (job) (etcdmeta_cache_age_seconds) > 5)
      - record: job:etcdmeta_nodes_without_agent
        expr: max by (job) (etcdmeta_nodes_down{cause="agent"}) > 0
      # Agents that may belong to a node that is down: they do not answer, or have no lease.
      - record: instance:etcdmeta_missing
        expr: >-
          group by (job, instance) (up == 0 and on (job) instance:etcdmeta_node_id or etcdmeta_live == 0)
          unless on (job, instance) instance:etcdmeta_in_maintenance
      # The agents for which EtcdmetaNodeDown stands. Prometheus does not know the node of an agent that it has never
      # read, and in a large cluster only a few agents name the nodes. Then it is enough that the numbers fit.
      - record: instance:etcdmeta_node_down
        expr: >-
          (count_values by (job, instance) ("node", instance:etcdmeta_node_id) and on (job, node) etcdmeta_node_down
          or instance:etcdmeta_missing
          and on (job) count by (job) (instance:etcdmeta_missing) <= job:etcdmeta_nodes_without_agent
          unless on (job, instance) (instance:etcdmeta_node_id and on (job) etcdmeta_node_down))
          unless on (job) job:etcdmeta_unsettled
      # The agents whose connection and lease need no alert of their own.
      - record: instance:etcdmeta_excused
        expr: >-
          group by (job, instance) (instance:etcdmeta_in_maintenance or instance:etcdmeta_node_down
          or instance:etcdmeta_node_id and on (job) job:etcdmeta_interrupted)
      # Those, and the agents with old data. EtcdmetaStaleData, EtcdmetaNotServing or EtcdmetaProblem stands for them.
      - record: instance:etcdmeta_cut_off
        expr: group by (job, instance) (instance:etcdmeta_excused or etcdmeta_cache_age_seconds > 30)
      # The parts: no target answers; discovery has found none, which only Prometheus's own metrics show; there is no
      # sign of any cluster.
      - alert: EtcdmetaNoMetrics
        expr: >-
          max by (job) (up{job=~"etcdmeta.*"} or up and on (job) instance:etcdmeta_node_id) == 0
          or max by (job) (label_replace(
          prometheus_sd_discovered_targets{name="scrape", config=~"etcdmeta.*"}, "job", "$1", "config", "(.*)")) == 0
          or absent(up{job=~"etcdmeta.*"} or instance:etcdmeta_node_id
          or prometheus_sd_discovered_targets{name="scrape", config=~"etcdmeta.*"} == 0)
        for: 2m
        labels:
          trouble: no-metrics
          severity: critical
        annotations:
          summary: "Prometheus reads no agent of {{ or $labels.job `any cluster` }}"
          description: "No other alert can fire. The agents are down, a firewall blocks their HTTP port, or they refuse the name in the URL with status 421. Try the URL with curl on the machine of Prometheus."
      - alert: EtcdmetaStaleData
        expr: >-
          etcdmeta_cache_age_seconds > 60
          unless on (job, instance) instance:etcdmeta_excused
          unless on (job, instance) (etcdmeta_state{state=~"cold|syncing"} == 1 or etcdmeta_problem{reason!="UNAVAILABLE"})
        for: 1m
        labels:
          trouble: not-current
          severity: unknown
        annotations:
          summary: "not current: {{ $labels.instance }} serves metadata that is {{ $value | humanizeDuration }} old"
          description: "It gets changes neither from etcd nor from another agent. See `etcdmeta agent status` and `etcdmeta health`."
      - alert: EtcdmetaNotServing
        expr: >-
          etcdmeta_state{state=~"cold|syncing"} == 1
          unless on (job, instance) instance:etcdmeta_excused
        for: 2m
        labels:
          trouble: agent-without-data
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no metadata yet"
          description: "It is waiting for etcd or another agent. Its log has the reasons."
      - alert: EtcdmetaThroughPeer
        expr: >-
          etcdmeta_source{source="agent"} == 1
          unless on (job, instance) instance:etcdmeta_cut_off
        for: 15m
        labels:
          trouble: agent-note
          severity: info
        annotations:
          summary: "{{ $labels.instance }} gets its data from another agent"
          description: "That is normal for agents with --delegate. Otherwise the agent cannot reach etcd."
      # An agent that only lacks a connection raises EtcdmetaStaleData. Maintenance explains none of the other problems.
      - alert: EtcdmetaProblem
        expr: >-
          etcdmeta_problem{reason!="UNAVAILABLE"} == 1
          unless on (job, instance) (instance:etcdmeta_node_down or etcdmeta_state{state=~"cold|syncing"} == 1)
          unless on (job) job:etcdmeta_unsettled
        for: 5m
        labels:
          trouble: cache-fails
          severity: critical
        annotations:
          summary: "the metadata cannot be read: {{ $labels.reason }} at {{ $labels.instance }}"
          description: "`etcdmeta agent status` explains the problem, and `etcdmeta health` shows the next step."
      - alert: EtcdmetaAllNodesDown
        expr: max by (job) (etcdmeta_cluster_trouble{trouble="all-nodes-down"}) unless on (job) job:etcdmeta_unsettled
        for: 1m
        labels:
          trouble: all-nodes-down
          severity: critical
        annotations:
          summary: "all nodes are down: no agent of a node runs, or no database does"
          description: "`etcdmeta health` shows the nodes, and which one to start first."
      # In a large cluster only a few agents name the nodes. The second part fires if Prometheus reads none of them.
      # The same goes for EtcdmetaDatabaseDown.
      - alert: EtcdmetaNodeDown
        expr: >-
          (max by (job, node) (etcdmeta_node_down unless etcdmeta_maintenance_end_timestamp_seconds)
          or on (job) job:etcdmeta_nodes_without_agent)
          unless on (job) (job:etcdmeta_unsettled or etcdmeta_cluster_trouble{trouble="all-nodes-down"})
        for: 1m
        labels:
          trouble: node-down
          severity: warning
        annotations:
          summary: "node down: {{ if $labels.node }}node {{ $labels.node }}{{ else }}{{ $value }} of them{{ end }}"
          description: "`etcdmeta node list` shows the nodes, `etcdmeta shard status` the affected shards."
      - alert: EtcdmetaNotLive
        expr: >-
          etcdmeta_live == 0
          unless on (job, instance) instance:etcdmeta_cut_off
        for: 1m
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}{{ with printf `instance:etcdmeta_node_id{job=%q,instance=%q} > 0` $labels.job $labels.instance | query }} (node {{ . | first | value | printf `%.0f` }}){{ end }} does not hold its node's lease"
          description: "Other nodes consider its node down."
      # A node that flaps is often down for a moment, so only an alert that fires takes this one's place.
      # The second part is for a node that keeps restarting, whose own counter begins at 0 each time.
      - alert: EtcdmetaFlapping
        expr: >-
          round(increase(etcdmeta_lease_losses_total[10m])) >= 3
          and increase(etcdmeta_lease_losses_total[5m]) > 0
          unless on (job, instance) max_over_time(instance:etcdmeta_in_maintenance[5m])
          unless on (job, instance) (instance:etcdmeta_node_down and on (job) ALERTS{alertname=~"Etcdmeta(Node|AllNodes)Down", alertstate="firing"})
          unless on (job) max_over_time(job:etcdmeta_unsettled[5m])
          or max by (job) (max_over_time(etcdmeta_cluster_trouble{trouble="flapping"}[2m]))
          unless on (job) (round(increase(etcdmeta_lease_losses_total[15m])) >= 3
          or max_over_time(job:etcdmeta_unsettled[12m]))
        labels:
          trouble: flapping
          severity: warning
        annotations:
          summary: "flapping: {{ if $labels.instance }}{{ $labels.instance }}{{ with printf `instance:etcdmeta_node_id{job=%q,instance=%q} > 0` $labels.job $labels.instance | query }} (node {{ . | first | value | printf `%.0f` }}){{ end }} lost its lease about {{ $value }} times in ten minutes{{ else }}a node keeps restarting{{ end }}"
          description: "`etcdmeta health` names the node. Its process may crash, its machine may be paused or overloaded, or its connection to etcd unreliable."
      - alert: EtcdmetaClockWrong
        expr: max by (job, node) (last_over_time(etcdmeta_clock_offset_seconds[90s]))
        for: 2m
        labels:
          trouble: clock
          severity: warning
        annotations:
          summary: "the clock of node {{ $labels.node }} differs from the other nodes by {{ $value | humanizeDuration }}"
          description: "Synchronise the clocks. `etcdmeta health` says whether the node uses the time of the others meanwhile."
      # Short pauses of etcd that recur raise this alert. The offset keeps the start of a long one from doing so.
      - alert: EtcdmetaReconnecting
        expr: >-
          sum by (job, instance) (rate(etcdmeta_reconnects_total[3m])) > 0.05
          and sum by (job, instance) (rate(etcdmeta_reconnects_total[3m] offset 1m)) > 0.05
          unless on (job, instance) (instance:etcdmeta_in_maintenance or instance:etcdmeta_node_down
          or etcdmeta_cache_age_seconds > 30)
          unless on (job) max_over_time(job:etcdmeta_unsettled[3m])
        for: 10m
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps switching between etcd members or agents"
      - alert: EtcdmetaRelisting
        expr: >-
          round(sum by (job, instance) (increase(etcdmeta_relists_total[30m]))) > 3
          and sum by (job, instance) (increase(etcdmeta_relists_total[5m])) > 0
          unless on (job) max_over_time(job:etcdmeta_unsettled[5m])
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} read the complete metadata about {{ $value }} times in half an hour"
      - alert: EtcdmetaQuarantine
        expr: max by (job) (etcdmeta_quarantined_records) > 0
        labels:
          trouble: unreadable-records
          severity: critical
        annotations:
          summary: "{{ $value }} records cannot be decoded"
          description: "A newer version has written them, or they are damaged. They are kept, and commands do not change them. `etcdmeta shard status` lists them."
      # The parts: any incident; one before the first scrape.
      - record: instance_outcome:etcdmeta_recent_incidents
        expr: >-
          max by (job, instance, outcome) (increase(etcdmeta_commands_total{outcome=~"unknown|defect"}[5m]) > 0
          or etcdmeta_commands_total{outcome=~"unknown|defect"} > 0
          and on (job, instance) time() - etcdmeta_start_time_seconds < 300)
      # A lost connection explains an unknown outcome, but no defect. The wait gives it time to show.
      - alert: EtcdmetaCommandsUnknown
        expr: >-
          sum by (job, instance) (instance_outcome:etcdmeta_recent_incidents{outcome="defect"}
          or instance_outcome:etcdmeta_recent_incidents
          unless on (job, instance) max_over_time(instance:etcdmeta_cut_off[6m])
          unless on (job, instance) max_over_time(etcdmeta_cache_age_seconds[6m]) > 5)
        for: 1m
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the outcome of some commands is unknown"
          description: "The log has the operation ids; `etcdmeta history --operation ID` shows the outcome of each."
      - alert: EtcdmetaCommandsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(etcdmeta_command_seconds_bucket{outcome="done"}[5m]))) > 1
          unless on (job, instance) instance:etcdmeta_cut_off
        for: 10m
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: 1 % of the commands take more than a second"
      # Agents are scraped at different moments, so each is compared with what the others had earlier.
      - alert: EtcdmetaGenerationsDiffer
        expr: >-
          max by (job, epoch) (etcdmeta_epoch_generation offset 3m)
          - on (job, epoch) group_right () etcdmeta_epoch_generation > 0
          unless on (job, instance) instance:etcdmeta_cut_off
        for: 5m
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lacks {{ $value }} commits that other agents had three minutes ago"
          description: "`etcdmeta agent status` shows where it gets its data."
      # The leader may be an agent that Prometheus does not read, so the others are asked.
      - alert: EtcdmetaServiceNotRun
        expr: >-
          sum by (job, service) (etcdmeta_service_leads unless on (job, instance) instance:etcdmeta_cut_off) == 0
          unless on (job, service) etcdmeta_service_leads == 1
          unless on (job, service) (etcdmeta_service_has_leader == 1 unless on (job, instance) instance:etcdmeta_cut_off)
        for: 5m
        labels:
          trouble: node-problem
          severity: warning
        annotations:
          summary: "no agent runs the service {{ $labels.service }}"
          description: "No agent could be elected as its leader. See `etcdmeta agent status` and the logs of the agents."
      - alert: EtcdmetaServiceFails
        expr: >-
          max by (job, service) (etcdmeta_service_failing >= 5)
          unless on (job) job:etcdmeta_unsettled
        for: 5m
        labels:
          trouble: node-problem
          severity: warning
        annotations:
          summary: "the service {{ $labels.service }} keeps failing"
          description: "`etcdmeta agent status` shows the reason and the agent."
      - alert: EtcdmetaServiceWaits
        expr: >-
          max by (job, service) (etcdmeta_service_waiting
          unless (etcdmeta_service_waiting{service=~"plans|repair|retention|tiering"} and on (job) etcdmeta_held == 1)
          unless (etcdmeta_service_waiting{service=~"repair|stuck|tiering"} and on (job) etcdmeta_nodes{liveness="down"} > 0)
          unless (etcdmeta_service_waiting{service="stuck"} and on (job) (etcdmeta_storage_hangs or etcdmeta_disk_full
          or etcdmeta_node_impaired or etcdmeta_troubled_shards{trouble=~"stalled-copy|failed-copy|damaged-copy"} > 0))) > 0
          unless on (job) job:etcdmeta_unsettled
        for: 1h
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "the service {{ $labels.service }} needs an operator for {{ $value }} items"
          description: "For example shard groups above the limit of retention, or unreadable entries of the ledger. `etcdmeta agent status` shows them and the commands to run."
      # The label "name" is a builder's job. The label "job" is the cluster, as everywhere in this file.
      - alert: EtcdmetaJobNotRun
        expr: >-
          max by (job, name) (etcdmeta_job_has_leader unless on (job, instance) instance:etcdmeta_cut_off) == 0
          unless on (job) (job:etcdmeta_unsettled or etcdmeta_held == 1)
        for: 5m
        labels:
          trouble: job-fails
          severity: warning
        annotations:
          summary: "the job {{ $labels.name }} runs on no node"
          description: "It needs a live node that has the job and is connected to etcd. See `etcdmeta agent status`."
      # A failing job moves from node to node, and has no leader for some seconds in between.
      - alert: EtcdmetaJobFails
        expr: >-
          (max by (job, name) (max_over_time(etcdmeta_job_failing[2m])) >= 5
          or max by (job, name) (max_over_time(etcdmeta_job_unended_runs[2m])) >= 2)
          unless on (job, name) etcdmeta_job_paused == 1
          unless on (job) (job:etcdmeta_unsettled or etcdmeta_read_only == 1)
        for: 5m
        labels:
          trouble: job-fails
          severity: warning
        annotations:
          summary: "the job {{ $labels.name }} keeps failing"
          description: "`etcdmeta job list` shows the error or the crash, and the node, whose log has more."
      - alert: EtcdmetaJobOverdue
        expr: max by (job, name) (etcdmeta_job_overdue) == 1 unless on (job) job:etcdmeta_unsettled
        for: 15m
        labels:
          trouble: job-fails
          severity: warning
        annotations:
          summary: "the job {{ $labels.name }} has a run that does not end"
          description: "`etcdmeta agent status` shows the node. If the run hangs, restart that node."
      - alert: EtcdmetaAgentDown
        expr: >-
          up == 0 and on (job) instance:etcdmeta_node_id and on (job) up == 1
          unless on (job, instance) (instance:etcdmeta_in_maintenance or instance:etcdmeta_node_down)
        for: 2m
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "Prometheus cannot read the metrics of {{ $labels.instance }}{{ with printf `instance:etcdmeta_node_id{job=%q,instance=%q} > 0` $labels.job $labels.instance | query }} (node {{ . | first | value | printf `%.0f` }}){{ end }}"
          description: "The agent is down, a firewall blocks its HTTP port, or it refuses the name in the URL with status 421. See `etcdmeta agent status`. If its node was removed, take it out of prometheus.yml."
      - alert: EtcdmetaDatabaseDown
        expr: >-
          (max by (job, node) (etcdmeta_database_down unless etcdmeta_maintenance_end_timestamp_seconds)
          or on (job) max by (job) (etcdmeta_nodes_down{cause="database"}) > 0)
          unless on (job) etcdmeta_cluster_trouble{trouble="all-nodes-down"}
        for: 1m
        labels:
          trouble: database-down
          severity: warning
        annotations:
          summary: "database down: {{ if $labels.node }}node {{ $labels.node }}{{ else }}{{ $value }} of them{{ end }}"
          description: "`etcdmeta node list` shows the nodes, and `etcdmeta node show` why the check fails."
      # The value is the share of the writes. It is 0 in the second part, which is for other requests.
      - alert: EtcdmetaNodeBusy
        expr: >-
          (sum without (operation, reason) (rate(etcdmeta_refused_requests_total{operation="write", reason="busy"}[2m]))
          / (sum without (operation, reason) (rate(etcdmeta_refused_requests_total{operation="write"}[2m]))
          + sum without (operation) (rate(etcdmeta_request_seconds_count{operation="write"}[2m]))) > 0
          or 0 * (rate(etcdmeta_busy_answers_total[2m]) > 0))
          unless on (job, instance) (count_values by (job, instance) ("node", instance:etcdmeta_node_id)
          and on (job, node) last_over_time(etcdmeta_storage_hangs[90s]))
          unless on (job, instance) instance:etcdmeta_cut_off
        for: 10m
        labels:
          trouble: busy
          severity: warning
        annotations:
          summary: "busy: {{ $labels.instance }}{{ with printf `instance:etcdmeta_node_id{job=%q,instance=%q} > 0` $labels.job $labels.instance | query }} (node {{ . | first | value | printf `%.0f` }}){{ end }} keeps refusing {{ if $value }}{{ $value | humanizePercentage }} of its {{ end }}writes, because the cluster has too much load"
          description: "Clients must send them again. `etcdmeta health` names the database with the most refused writes, and the owners for which writes wait. Check their disks, add a node, or send less: `etcdmeta help faults`."
      # One cause usually makes many nodes report, so these two alerts count the nodes.
      - alert: EtcdmetaRequestsFail
        expr: >-
          count by (job, kind) (max by (job, node, kind) (last_over_time(etcdmeta_node_problem[90s])) == 2)
          unless on (job) job:etcdmeta_unsettled
        for: 2m
        labels:
          trouble: requests-fail
          severity: critical
        annotations:
          summary: "{{ reReplaceAll `-fail$` `` $labels.kind }} keep failing on {{ $value }} nodes"
          description: "`etcdmeta health` shows the nodes, the cause and the next step."
      - alert: EtcdmetaNodeProblem
        expr: >-
          count by (job, kind) (max by (job, node, kind) (last_over_time(etcdmeta_node_problem[90s])) == 1
          unless on (job, node, kind) (etcdmeta_node_problem{kind=~"unreachable|check-hangs"}
          and on (job, node) etcdmeta_node_problem == 2)
          unless on (job, node, kind) (etcdmeta_node_problem{kind="unreachable"}
          and on (job) last_over_time(etcdmeta_node_impaired{cause="unreachable"}[90s])))
          unless on (job) job:etcdmeta_unsettled
        for: 5m
        labels:
          trouble: node-problem
          severity: warning
        annotations:
          summary: "{{ $value }} nodes report the problem {{ $labels.kind }}"
          description: "`etcdmeta health` shows the nodes, the cause and the next step."
      # These problems can end for a moment and return, so a gap of one scrape does not restart the wait.
      - alert: EtcdmetaNodeUnreachable
        expr: >-
          max by (job, node) (last_over_time(etcdmeta_node_impaired{cause="unreachable"}[90s]))
          unless on (job, node) etcdmeta_maintenance_end_timestamp_seconds
          unless on (job) job:etcdmeta_unsettled
        for: 2m
        labels:
          trouble: unreachable
          severity: warning
        annotations:
          summary: "unreachable: node {{ $labels.node }}"
          description: "Check its firewall, its address and its certificate. `etcdmeta node show {{ $labels.node }}` shows the cause and the ways out."
      - alert: EtcdmetaDiskUnwritable
        expr: max by (job, node) (last_over_time(etcdmeta_node_impaired{cause="unwritable"}[90s]))
        for: 2m
        labels:
          trouble: storage
          severity: warning
        annotations:
          summary: "disk unwritable: node {{ $labels.node }}"
          description: "It serves reads, and stores no points. Read the kernel's log. `etcdmeta node show {{ $labels.node }}` shows the ways out."
      # The range bridges the trials. The cause "storage" is one that only a newer release knows.
      - alert: EtcdmetaStorageFails
        expr: max by (job, node) (last_over_time(etcdmeta_node_impaired{cause=~"fails|storage"}[90s]))
        for: 2m
        labels:
          trouble: storage
          severity: warning
        annotations:
          summary: "storage fails: node {{ $labels.node }}"
          description: "It serves reads, and stores no points. Read the log of its database. `etcdmeta node show {{ $labels.node }}` shows the ways out."
      - alert: EtcdmetaStorageHangs
        expr: max by (job, node) (last_over_time(etcdmeta_storage_hangs[90s]))
        for: 2m
        labels:
          trouble: storage
          severity: warning
        annotations:
          summary: "storage hangs, or disk missing: node {{ $labels.node }}"
          description: "Check its disk, its mount and the log of its database. `etcdmeta node show {{ $labels.node }}` shows the ways out."
      - alert: EtcdmetaDiskFull
        expr: max by (job, node) (last_over_time(etcdmeta_disk_full[90s]))
        for: 2m
        labels:
          trouble: storage
          severity: warning
        annotations:
          summary: "disk full: node {{ $labels.node }}"
          description: "It serves reads, and stores no points. `etcdmeta node show {{ $labels.node }}` shows how to free space."
      # Only the worst of the three alerts about a node's disk fires. A short dip below a watermark does not count.
      - alert: EtcdmetaDiskNearlyFull
        expr: >-
          max by (job, node) (max_over_time(etcdmeta_disk_watermarks[3m])) == 2
          unless on (job, node) last_over_time(etcdmeta_disk_full[90s])
        for: 5m
        labels:
          trouble: disk-nearly-full
          severity: warning
        annotations:
          summary: "disk above the high watermark: node {{ $labels.node }}"
          description: "It still stores points. `etcdmeta health` shows what relieves it."
      # The prediction needs an hour of samples and a disk that is half full, or each copy of a shard would raise it.
      - alert: EtcdmetaDiskFilling
        expr: >-
          (max by (job, node) (max_over_time(etcdmeta_disk_watermarks[3m])) == 1
          or max by (job, node) (predict_linear(etcdmeta_disk_used_bytes[6h], 12 * 3600) > etcdmeta_disk_size_bytes
          and etcdmeta_disk_used_bytes > etcdmeta_disk_size_bytes / 2
          and etcdmeta_disk_used_bytes offset 1h))
          unless on (job, node) max_over_time(etcdmeta_disk_watermarks[3m]) == 2
          unless on (job, node) last_over_time(etcdmeta_disk_full[90s])
        for: 10m
        labels:
          trouble: disk-filling
          severity: warning
        annotations:
          summary: "disk filling: node {{ $labels.node }} is above the low watermark, or will be full within 12 hours"
          description: "`etcdmeta node list` shows all disks. Add a node, lower this one's weight, or shorten a retention policy."
      # Nodes that have no lease because of etcd count as down, and so do their copies.
      - alert: EtcdmetaShardsUnavailable
        expr: >-
          max by (job) (etcdmeta_shards{health="unavailable"}) > 0
          unless on (job) (job:etcdmeta_unsettled and on (job) job:etcdmeta_nodes_without_agent)
        for: 1m
        labels:
          trouble: shards-unavailable
          severity: critical
        annotations:
          summary: "{{ $value }} shards unavailable"
          description: "Run `etcdmeta shard status`, and follow the lines after Next."
      - alert: EtcdmetaFilesUnreported
        expr: max by (job) (etcdmeta_cluster_trouble{trouble="files-unreported"})
        for: 1m
        labels:
          trouble: files-unreported
          severity: critical
        annotations:
          summary: "all reads fail after a restore, until the files of all nodes are reported"
          description: "`etcdmeta health` names the nodes. Start them, or remove those that are gone for good."
      - alert: EtcdmetaUnlistedFiles
        expr: max by (job) (etcdmeta_cluster_trouble{trouble="unlisted-files"})
        for: 1m
        labels:
          trouble: unlisted-files
          severity: critical
        annotations:
          summary: "reads fail where the restored metadata lacks shards: nodes have their files"
          description: "`etcdmeta cluster files` shows the ranges, and how to get the shards back or give them up."
      - alert: EtcdmetaShardsUnwritable
        expr: >-
          min by (job) (etcdmeta_troubled_shards{trouble="shards-unwritable"}) > 0
          unless on (job) job:etcdmeta_unsettled
        for: 2m
        labels:
          trouble: shards-unwritable
          severity: critical
        annotations:
          summary: "{{ $value }} shards can be read but not written"
          description: "Run `etcdmeta shard status`, and follow the lines after Next."
      - alert: EtcdmetaShardsDegraded
        expr: >-
          min by (job) (etcdmeta_troubled_shards{trouble="too-few-copies"}) > 0
          unless on (job) job:etcdmeta_unsettled
        for: 30m
        labels:
          trouble: too-few-copies
          severity: warning
        annotations:
          summary: "{{ $value }} shards with too few copies"
          description: "Run `etcdmeta shard status`, and follow the lines after Next."
      - alert: EtcdmetaTooFewNodes
        expr: min by (job) (etcdmeta_troubled_shards{trouble="too-few-nodes"}) > 0
        for: 30m
        labels:
          trouble: too-few-nodes
          severity: warning
        annotations:
          summary: "{{ $value }} shards with more replicas than there are nodes"
          description: "Add a node, or lower the replicas. `etcdmeta shard status` names the policies."
      - alert: EtcdmetaCopyFailed
        expr: min by (job) (etcdmeta_troubled_shards{trouble="failed-copy"}) > 0
        for: 30m
        labels:
          trouble: failed-copy
          severity: warning
        annotations:
          summary: "{{ $value }} shards with a failed copy"
          description: "`etcdmeta shard status --state failed` shows why, and `etcdmeta shard repair` replaces them."
      - alert: EtcdmetaCopyStalled
        expr: >-
          min by (job) (etcdmeta_troubled_shards{trouble="stalled-copy"}) > 0
          unless on (job) job:etcdmeta_unsettled
        for: 15m
        labels:
          trouble: stalled-copy
          severity: warning
        annotations:
          summary: "{{ $value }} shards with a copy that makes no progress"
          description: "`etcdmeta shard status --copying` shows them. Check that the database runs on their targets."
      - alert: EtcdmetaCatchUpSlow
        expr: >-
          min by (job) (etcdmeta_troubled_shards{trouble="catching-up"}) > 0
          unless on (job) job:etcdmeta_unsettled
        for: 30m
        labels:
          trouble: catching-up
          severity: warning
        annotations:
          summary: "{{ $value }} shards catching up"
          description: "They catch up by themselves. `etcdmeta shard status --state catching-up` shows why a try has failed."
      - alert: EtcdmetaCopyDamaged
        expr: min by (job) (etcdmeta_troubled_shards{trouble="damaged-copy"}) > 0
        for: 15m
        labels:
          trouble: damaged-copy
          severity: warning
        annotations:
          summary: "{{ $value }} shards with a damaged copy"
          description: "`etcdmeta shard status --state damaged` shows the damage, and why a try to heal has failed. Check the disk."
      # The merge after a restore is meant to give rows to other owners.
      - alert: EtcdmetaRowsRepaired
        expr: >-
          max by (job, node) (increase(etcdmeta_repaired_rows_total[5m])) > 0
          unless on (job) max_over_time(etcdmeta_held[6m]) == 1
        labels:
          trouble: agent-note
          severity: info
        annotations:
          summary: "node {{ $labels.node }} has given other owners rows that they lacked"
          description: "They have them now. That is normal after a forced change; otherwise check their disks. `etcdmeta history --node {{ $labels.node }}` names them."
      - alert: EtcdmetaCopiesDiffer
        expr: max by (job) (etcdmeta_verification_problems{cause="withheld-rows"}) > 0
        for: 15m
        labels:
          trouble: copies-differ
          severity: warning
        annotations:
          summary: "the copies of {{ $value }} shards differ in rows without a checksum"
          description: "`etcdmeta shard verify` brings them together, or names the shards that need a decision."
      # A hand-over needs all serving owners, and a node that is down or cannot store has its own alert.
      - alert: EtcdmetaHandOverBlocked
        expr: >-
          max by (job) (etcdmeta_blocked_hand_overs) > 0
          unless on (job) (etcdmeta_nodes_down > 0 or etcdmeta_storage_hangs or etcdmeta_disk_full
          or etcdmeta_node_impaired or job:etcdmeta_unsettled)
        for: 1h
        labels:
          trouble: files-kept
          severity: warning
        annotations:
          summary: "the files of {{ $value }} former copies cannot be handed over, and still take space"
          description: "`etcdmeta cluster files` shows why, and how to discard them."
      - alert: EtcdmetaPlanBlocked
        expr: >-
          max by (job) (etcdmeta_unexplained_blocked_plans) > 0
          unless on (job) job:etcdmeta_unsettled
        for: 10m
        labels:
          trouble: plan
          severity: warning
        annotations:
          summary: "{{ $value }} plans cannot continue"
          description: "`etcdmeta plan list` shows them, and `etcdmeta plan show` the cause and the way out."
      - alert: EtcdmetaRetentionOverdue
        expr: >-
          (max by (job) (etcdmeta_overdue_groups) > 0 or 0 * max by (job) (etcdmeta_cluster_trouble{trouble="retention"}))
          unless on (job) (etcdmeta_held == 1 or etcdmeta_read_only == 1 or job:etcdmeta_unsettled)
          unless on (job) ALERTS{alertname=~"EtcdmetaService(NotRun|Fails|Waits)", service="retention"}
        for: 1h
        labels:
          trouble: retention
          severity: warning
        annotations:
          summary: "{{ if $value }}{{ $value }} shard groups have expired hours ago, and still take space{{ else }}retention cannot keep the limits of a policy{{ end }}"
          description: "`etcdmeta health` shows the cause, and `etcdmeta agent status` whether the service retention runs."
      - alert: EtcdmetaClusterRestored
        expr: max by (job, reason) (etcdmeta_problem{reason=~"CLUSTER_RESTORED|CLUSTER_DESTROYED"}) == 1
        labels:
          trouble: metadata-lost
          severity: critical
        annotations:
          summary: "etcd has lost metadata, and changes are refused: {{ $labels.reason }}"
          description: "Keep the agents running: they have what was lost. See `etcdmeta help recovery`."
      - alert: EtcdmetaClusterHeld
        expr: max by (job) (etcdmeta_held) == 1
        for: 15m
        labels:
          trouble: held
          severity: warning
        annotations:
          summary: "held after a restore: plans, repair and retention wait"
          description: "`etcdmeta health` shows the steps that are left."
      - alert: EtcdmetaFilesKept
        expr: max by (job) (etcdmeta_kept_files) > 0 unless on (job) etcdmeta_held == 1
        for: 1h
        labels:
          trouble: files-kept
          severity: warning
        annotations:
          summary: "the files of {{ $value }} copies from before a restore are kept, and not served"
          description: "They take space, and may have points that no owner has. See `etcdmeta cluster files`."
      - alert: EtcdmetaReadOnly
        expr: >-
          max by (job) (etcdmeta_read_only == 1 unless on (job) etcdmeta_cluster_trouble{trouble="other-etcd"}
          or etcdmeta_cluster_trouble{trouble="read-only"} unless on (job) (etcdmeta_held == 1 or job:etcdmeta_unsettled))
        for: 30m
        labels:
          trouble: read-only
          severity: warning
        annotations:
          summary: "the cluster is read-only: writes fail as soon as they need a new shard group"
          description: "`etcdmeta cluster read-only off` ends that."
      - alert: EtcdmetaEpochsDiffer
        expr: >-
          count by (job) (count by (job, epoch) (
          etcdmeta_epoch_generation unless on (job, instance) instance:etcdmeta_cut_off)) > 1
        for: 5m
        labels:
          trouble: agent-problem
          severity: warning
        annotations:
          summary: "some agents still serve the metadata from before a restore"
          description: "`etcdmeta agent status` shows them."
      - alert: EtcdmetaCertificateExpires
        expr: etcdmeta_certificate_expiry_timestamp_seconds - time() < 21 * 86400 > 0
        labels:
          trouble: certificate-expires
          severity: warning
        annotations:
          summary: "certificate expires: --{{ $labels.setting }} of {{ $labels.instance }}, in {{ $value | humanizeDuration }}"
          description: "Renew it. With the systemd unit, restart the agent afterwards."
      - alert: EtcdmetaCertificateExpiresNow
        expr: etcdmeta_certificate_expiry_timestamp_seconds <= time()
        labels:
          trouble: certificate-expired
          severity: critical
        annotations:
          summary: "certificate expired: --{{ $labels.setting }} of {{ $labels.instance }}, at {{ $value | humanizeTimestamp }}"
          description: "No new connection works. Renew it. With the systemd unit, restart the agent afterwards."
      - alert: EtcdmetaEtcdUnavailable
        expr: >-
          min by (job) (etcdmeta_cache_age_seconds) > 30
          unless on (job) etcdmeta_problem{reason=~"CLUSTER_RESTORED|CLUSTER_DESTROYED"} == 1
        for: 1m
        labels:
          trouble: no-endpoint
          severity: critical
        annotations:
          summary: "no endpoint answers: etcd has no majority, or the agents cannot reach it"
          description: "No agent has current metadata. Nothing can be changed, and the health of shards is unknown. See `etcdmeta health`; if etcd is well, `etcdmeta agent status` shows what keeps the agents from it."
      # A member that some agent reaches is not at fault.
      - alert: EtcdmetaEtcdMemberDown
        expr: max by (job, endpoint) (etcdmeta_etcd_member_up) == 0 unless on (job) job:etcdmeta_unsettled
        for: 2m
        labels:
          trouble: endpoint-down
          severity: warning
        annotations:
          summary: "endpoint down: the member of etcd at {{ $labels.endpoint }} does not answer, or has no leader"
          description: "etcd stops when it loses its majority. `etcdmeta health` shows the cause and the next step."
      - alert: EtcdmetaEtcdNotCompacted
        expr: >-
          max by (job) (etcdmeta_etcd_kept_revisions > 1000000
          or etcdmeta_etcd_kept_revisions > 100000 and etcdmeta_etcd_oldest_revision == 1)
          unless on (job) (etcdmeta_etcd_alarms > 0 or ALERTS{alertname="EtcdmetaEtcdNearlyFull", alertstate="firing"})
        for: 1h
        labels:
          trouble: etcd-space
          severity: warning
        annotations:
          summary: "etcd keeps {{ $value | humanize }} revisions, and stops accepting writes when they fill it"
          description: "Run its members with --auto-compaction-mode=revision --auto-compaction-retention=10000."
      # Before 3.6, etcd may not report its quota. If yours is not the default, replace 2 * 2^30.
      - alert: EtcdmetaEtcdNearlyFull
        expr: >-
          max by (job) (etcdmeta_etcd_size_bytes
          / (etcdmeta_etcd_quota_bytes or etcdmeta_etcd_size_bytes * 0 + 2 * 2^30)) > 0.8
          unless on (job) etcdmeta_etcd_alarms > 0
        for: 10m
        labels:
          trouble: etcd-space
          severity: warning
        annotations:
          summary: "etcd uses {{ $value | humanizePercentage }} of its quota"
          description: "Compact and defragment it, or raise --quota-backend-bytes. `etcdmeta health` says if custom records are the cause."
      - alert: EtcdmetaEtcdAlarm
        expr: max by (job) (etcdmeta_etcd_alarms) > 0
        labels:
          trouble: etcd-alarm
          severity: critical
        annotations:
          summary: "etcd is full or corrupt, and accepts no changes (alarm NOSPACE or CORRUPT)"
          description: "`etcdmeta health` shows the alarm and the way out."
      # All other troubles that are warnings or critical. The metric supplies both labels.
      # An agent that is too old raises EtcdmetaProblem, if Prometheus reads it.
      - alert: EtcdmetaOtherTrouble
        expr: >-
          max by (job, trouble, severity) (
          etcdmeta_cluster_trouble{trouble=~"member-out-of-step|no-cluster|other-etcd|old-release|shards-orphan|shards-surplus|shard-size|never-run"}
          unless (etcdmeta_cluster_trouble{trouble="old-release"} and on (job) etcdmeta_problem{reason="SCHEMA_TOO_NEW"}))
          unless on (job) job:etcdmeta_unsettled
        for: 5m
        annotations:
          summary: "the cluster has the trouble {{ $labels.trouble }}"
          description: "`etcdmeta health` shows the particulars and the next step."
