# Alerts for Quorate. They expect one job per cluster whose name starts with `quorate`, and another for its gateways.
# docs/operations/metrics.md says how to name the jobs, and what to do about each alert.
#
# Alerts about errors use `irate`, which sees only the last two scrapes. With `rate`, a short incident would stay in the
# window for longer than `for`, and fire after it has ended.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeAway
        # The last part finds a node that has no target, such as a pending pod.
        expr: >
          up{job=~"quorate.*", job!~"[^/]*gateway.*"} == 0 or quorate_member == 0
          or max by (job) (quorate_members) > count by (job) (up)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.instance }}Node {{ . }} is down or in no cluster{{ else }}A node has no scrape target{{ end }}
      - alert: QuorateNoLeader
        # Any group seen within a day that has no leader now, even if all its nodes are down.
        expr: >
          count by (job, shard) (last_over_time(quorate_shard_is_leader[1d]))
          unless count by (job, shard) (quorate_shard_is_leader == 1)
          or count by (job) (last_over_time(quorate_control_is_leader[1d]))
          unless count by (job) (quorate_control_is_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.shard }}Shard {{ . }}{{ else }}The control group{{ end }} has no leader"
      - alert: QuorateMissingReplicas
        # Longer than a node takes to restart and catch up.
        expr: sum by (job) (quorate_missing_replicas) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicas that are missing, down or lagging: {{ $value }}"
      - alert: QuorateNodeUnfit
        expr: quorate_unfit == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is unfit to lead"
      - alert: QuorateSlowLinks
        # A node that is down breaks a link of every other node, and has its own alert.
        expr: quorate_slow_links > on (job) group_left sum by (job) (1 - up)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has a slow or broken link to another node"
      - alert: QuorateMemoryRefused
        # A node reports a refusal for 5 minutes.
        expr: max by (job, budget, policy, principal) (quorate_memory_refused) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.policy $labels.principal }} was refused memory ({{ $labels.budget }})"
      - alert: QuorateShareNearlyFull
        expr: >
          max by (job, budget, policy, principal) (quorate_memory_share_ratio) >= 0.8
          unless max by (job, budget, policy, principal) (quorate_memory_refused)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.policy $labels.principal }} has used 80% or more of its share ({{ $labels.budget }})"
      - alert: QuorateShardNearlyFull
        # Many small policies can fill a shard while none is near its share. A single one stops at 8/9.
        expr: max by (job, shard) (quorate_shard_full_ratio) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} is over 80% full"
      - alert: QuorateIdempotencyNearlyFull
        expr: max by (job, shard) (quorate_shard_idempotency_ratio) > 0.8
        # Keys are kept for 10 minutes, so this memory fills quickly.
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} has used over 80% of its memory for idempotency keys or handles"
      - alert: QuorateEvicts
        # Stays for an hour, because a single eviction may have let a key exceed its limit.
        expr: increase((max by (job, shard) (quorate_shard_evictions_total))[1h:1m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} has evicted keys within the last hour"
      - alert: QuorateWarns
        expr: quorate_warnings > 0 unless quorate_unfit == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has a disk, clock or network problem"
      - alert: QuorateDeadlinesMissed
        expr: >
          max by (job, cause) (label_replace(quorate_advice{code=~"deadlines_missed_.+"}, "cause", "$1", "code", ".+_(.+)"))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Checks miss their deadlines. Likely cause: {{ $labels.cause }}"
      - alert: QuorateTokenExpires
        expr: max by (job) (quorate_advice{code="token_expiring"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A token expires soon"
      - alert: QuorateTimeBehind
        expr: max by (job) (quorate_time_behind_seconds) > 3600
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The time of a shard is over an hour behind the clocks"
      - alert: QuorateEntriesLost
        expr: quorate_diverged_files > 0
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} has saved committed data that the other nodes lost"
      - alert: QuorateBackupOld
        # For a daily schedule.
        expr: time() - max by (job) (quorate_last_backup_timestamp_seconds > 0) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last backup is more than 26 hours old"
      - alert: QuorateNoBackup
        expr: max by (job) (quorate_last_backup_timestamp_seconds) == 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "The cluster has never been backed up"
      - alert: QuorateCertificate
        # Shorten the week if your certificates live less than a month.
        expr: >
          quorate_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
          or quorate_tls_ca_expiry_timestamp_seconds - time() < 30 * 86400
          or quorate_tls_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of node {{ $labels.instance }} expires soon, or its new files were rejected"
      - alert: QuorateGatewayDown
        # A job such as `api-gateway` may be another product's, so it counts only if it had a Quorate gateway within a
        # day. `ALERTS` keeps the alert after that day.
        expr: >
          up{job=~"quorate[^/]*gateway.*"} == 0
          or up{job=~"[^/]*gateway.*"} == 0
          and on (job) (last_over_time(quorate_gateway_ready[1d]) or ALERTS{alertname="QuorateGatewayDown"})
          or quorate_gateway_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} is down or not ready"
      - alert: QuorateGatewayCannotDecide
        # A gateway stays ready in an outage. The last line leaves out services that use the client.
        expr: >
          count by (job, instance) (
            quorate_client_breakers_open > 0
            or irate(quorate_client_degraded_total{by=~"local|fail_open"}[5m]) > 0
            or irate(quorate_client_errors_total{kind=~"deadline|unavailable|no_leader|overloaded|unknown"}[5m]) > 0
            or irate(quorate_gateway_requests_total{code="503"}[5m]) > 0
          )
          and on (job, instance) quorate_gateway_ready
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Gateway {{ $labels.instance }} gets no decision from the cluster for some or all checks"
      - alert: QuorateGatewayPolicies
        expr: quorate_gateway_missing_policies > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.rules }} rules of gateway {{ $labels.instance }} name policies that do not exist"
      - alert: QuorateGatewayPolicyConflict
        expr: quorate_gateway_policy_conflicts > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster's policies do not suit Envoy's rules on gateway {{ $labels.instance }}"
      - alert: QuorateGatewayUnknownDomain
        expr: irate(ratelimit_service_rate_limit_domain_not_found[5m]) > 0 and on (job, instance) quorate_gateway_ready
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} has no rules for a domain that Envoy asks about, and admits its requests"
      - alert: QuorateGatewayReportsLost
        # The loss stays after the outage has ended, so this alert lasts an hour.
        expr: increase(quorate_gateway_lost_reports_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Gateway {{ $labels.instance }} could not record usage that Envoy has reported"
      - alert: QuorateGatewayErrors
        expr: >
          sum by (job, instance, route) (
            irate(quorate_gateway_requests_total{route!~"other|/healthcheck", code=~"5.."}[5m])
            or irate(quorate_gateway_requests_total{route="rls", code!="Ok"}[5m])
          ) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Gateway {{ $labels.instance }} fails calls of {{ $labels.route }}"
      - alert: QuorateGatewayXds
        expr: quorate_gateway_xds_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} gets no rules from its xDS server"
      - alert: QuorateGatewayReload
        expr: quorate_gateway_reload_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} rejected its new {{ $labels.file }} files, and uses the previous ones"
      - alert: QuorateGatewayCertificate
        expr: quorate_gateway_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.file }} certificate of gateway {{ $labels.instance }} expires soon"
      - alert: QuorateFallback
        expr: sum by (job, policy) (irate(quorate_client_degraded_total{by=~"local|fail_open"}[5m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Clients decide policy {{ $labels.policy }} without the cluster"

      # The alerts about unserved calls come last, because each leaves out what another firing alert already reports.
      # `offset 1m` lets that alert fire first. `label_replace` turns the job of nodes, such as `quorate/NAME`, into that
      # of their gateways, `quorate-gateway/NAME`.
      - alert: QuorateRefuses
        expr: >
          max by (job, reason) (
            irate(quorate_refusals_total{reason=~"overloaded|deadline|table_full"}[5m]) > 0
            or quorate_unserved_lasting{fault="cluster"} == 1
            unless quorate_unserved_lasting{port="gateway"} offset 1m == 0
            unless quorate_unserved_lasting{reason="deadline"} offset 1m == 0
            unless (
              quorate_unserved_lasting{reason=~"no_leader|uncommitted|unavailable|deadline"}
              and on (job) ALERTS{alertname="QuorateNoLeader", alertstate="firing", shard!=""}
            )
            unless (
              quorate_unserved_lasting{reason="deadline"}
              and on (job) ALERTS{alertname="QuorateDeadlinesMissed", alertstate="firing"}
            )
            unless (
              quorate_unserved_lasting{reason!="connection_limit"}
              and on (job, instance) ALERTS{alertname=~"QuorateGateway(CannotDecide|Errors)", alertstate="firing"}
            )
          )
          unless on (job, reason) label_replace(
            ALERTS{alertname="QuorateRefuses", alertstate="firing", reason!="connection_limit"},
            "job", "$1-gateway$2", "job", "([^/]*)(.*)"
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ if match "^[^/]*gateway" $labels.job }}Gateways{{ else }}Nodes{{ end }} refuse checks: {{ $labels.reason }}
      - alert: QuorateCredentialsRefused
        expr: >
          max by (job) (
            quorate_advice{code="credentials_refused"}
            or quorate_unserved_lasting{fault="credentials"} == 1
            unless quorate_unserved_lasting{port="gateway"} offset 1m == 0
          )
          unless on (job) label_replace(
            ALERTS{alertname="QuorateCredentialsRefused", alertstate="firing"}, "job", "$1-gateway$2", "job", "([^/]*)(.*)"
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A known caller is refused, because its credentials have expired, were revoked or lack a right"
      - alert: QuorateCallerErrors
        expr: >
          max by (job, reason) (
            quorate_unserved_lasting{fault="caller"} == 1
            unless quorate_unserved_lasting{port="gateway"} offset 1m == 0
            unless (
              quorate_unserved_lasting{reason="unknown_policy"}
              and on (job, instance) ALERTS{alertname="QuorateGatewayPolicies", alertstate="firing"}
            )
          )
          unless on (job, reason) label_replace(
            ALERTS{alertname="QuorateCallerErrors", alertstate="firing"}, "job", "$1-gateway$2", "job", "([^/]*)(.*)"
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A caller keeps sending calls that cannot be decided: {{ $labels.reason }}"
