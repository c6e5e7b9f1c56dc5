# Prometheus alert rules for serfling. Each agent reports its own view of the cluster, so the membership rules aggregate
# across agents.
groups:
  - name: serfling
    rules:
      - alert: SerflingMemberFailed
        # Fires when a majority of the agents that know the member report it as down.
        expr: avg by (member) (serfling_member_up) < 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} has failed"
          description: "Run `serfling why {{ $labels.member }}` to find the cause. If the node is not coming back, run `serfling force-leave {{ $labels.member }}`."
      - alert: SerflingViewsDiffer
        expr: max(serfling_members{status="alive"}) - min(serfling_members{status="alive"}) > 0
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
          description: The likely cause is a network problem near this agent.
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
      - alert: SerflingEventsLost
        # The second term catches a loss at startup, when the counter is not zero in its first sample.
        expr: >-
          increase(serfling_gossip_events_lost_total[15m]) > 0
          or (serfling_gossip_events_lost_total > 0 unless serfling_gossip_events_lost_total offset 15m)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has missed user events"
          description: "No reachable member still had the events. The agent's log names the sender. To cover longer outages, raise event_history_bytes."
      - alert: SerflingHandlerEventsDropped
        expr: increase(serfling_handlers_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped events before their handlers ran"
          description: Events arrive faster than the handlers finish, and the handler queue has overflowed.
