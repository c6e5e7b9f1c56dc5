# Prometheus alert rules for serfling. Each agent reports its own view of the cluster, so the membership rules aggregate
# across the agents of a job. Scrape each cluster as one job.
groups:
  - name: serfling
    rules:
      # The first three rules cover the list of problems that `serfling why`, `serfling top` and the status page show.
      - alert: SerflingProblem
        expr: serfling_problems{kind!~"member-failed|events-dropped|events-lost"} > 0
        # A few lost packets can make a member look unreachable over UDP until its next probe.
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} observes a problem: {{ $labels.kind }}"
          description: "Run `serfling why` on that node for details and advice."
      - alert: SerflingEventsLost
        expr: serfling_problems{kind=~"events-dropped|events-lost"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has missed events: {{ $labels.kind }}"
          description: "Run `serfling why` on that node for details and advice."
      - alert: SerflingMemberFailed
        # One alert per member instead of one per observer: fires when most agents that know the member report it as
        # down. Beyond metrics_members_max, an agent has no series for most live members, so the second condition also
        # requires a majority of the agents that omit some.
        expr: >-
          avg by (job, member) (serfling_member_up) < 0.5
          unless 2 * count by (job, member) (serfling_member_up == 0) <= on (job) group_left ()
          count by (job) (count by (job, instance) (serfling_member_up) < sum by (job, instance) (serfling_members{status!="left"}))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} has failed"
          description: "Run `serfling why {{ $labels.member }}` to see what the members observed. If the node is not coming back, run `sudo serfling force-leave -prune {{ $labels.member }}`."
      - alert: SerflingViewsDiffer
        # Agents are scraped at different times, so their views seem to differ while members join and leave.
        expr: >-
          max by (job) (serfling_members{status="alive"}) - min by (job) (serfling_members{status="alive"}) > 0
          unless max by (job) (changes(serfling_serf_member_lamport_time[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Agents disagree on the number of live members
          description: "The network may be partitioned. Run `serfling reachability`, and check the agent that sees the fewest members."
      - alert: SerflingOutage
        expr: serfling_gossip_outage == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} lost many members at once"
          description: "Run `serfling why` on that node, and check its network."
      - alert: SerflingUnhealthy
        expr: serfling_serf_health_score > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded or losing packets"
          description: "The agent is missing acks to its probes. Check the machine's CPU, memory and network."
      - alert: SerflingRecordsDropped
        expr: increase(serfling_rpc_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.instance }} is too slow and is losing events"
          description: "Run `serfling info` and check the rpc_clients section to identify the client."
      - alert: SerflingHandlersFail
        expr: increase(serfling_handlers_failed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Event handlers are failing on {{ $labels.instance }}"
          description: The agent's log shows the command and its output.
      - alert: SerflingAgentMissing
        # Also fires, for up to an hour, for a node that was removed on purpose.
        expr: max by (job, instance) (last_over_time(serfling_build_info[1h])) unless on (job, instance) serfling_build_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.instance }} has stopped reporting"
          description: "Run `systemctl status serfling` and `serfling why` on that node."
