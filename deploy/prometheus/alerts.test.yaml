# Run with `promtool test rules alerts.test.yaml`.
rule_files: [alerts.yaml]
evaluation_interval: 15s

tests:
  - name: a 16-second incident never fires
    interval: 15s
    input_series:
      - series: quorate_refusals_total{job="quorate", instance="a", reason="overloaded"}
        values: 0x8 400 450x60
      - series: quorate_client_degraded_total{job="quorate-gateway", instance="g", policy="api", by="local"}
        values: 0x8 400 450x60
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[15m])
        eval_time: 15m
        exp_samples: []

  - name: lasting refusals fire, and resolve with the next scrape after their end
    interval: 15s
    input_series:
      - series: quorate_refusals_total{job="quorate", instance="a", reason="overloaded"}
        values: 0+10x20 200x20
      - series: quorate_refusals_total{job="quorate", instance="a", reason="not_leader"}
        values: 0+10x40
    alert_rule_test:
      - {alertname: QuorateRefuses, eval_time: 2m, exp_alerts: []}
      - alertname: QuorateRefuses
        eval_time: 2m15s
        exp_alerts:
          - exp_labels: {job: quorate, reason: overloaded, severity: critical}
            exp_annotations: {summary: "Nodes refuse checks: overloaded"}
      - {alertname: QuorateRefuses, eval_time: 5m15s, exp_alerts: []}

  - name: nodes and gateways that are away
    interval: 1m
    input_series:
      - {series: 'up{job="quorate", instance="down"}', values: 0x5}
      - {series: 'up{job="quorate", instance="restarted"}', values: 1 0 1x3}
      - {series: 'quorate_member{job="quorate", instance="empty"}', values: 0x5}
      - {series: 'up{job="quorate-gateway", instance="g1"}', values: 0x5}
      - {series: 'quorate_gateway_ready{job="quorate-gateway", instance="g2"}', values: 0x5}
      - {series: 'up{job="other", instance="x"}', values: 0x5}
    alert_rule_test:
      - alertname: QuorateNodeAway
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate, instance: down, severity: warning}
            exp_annotations: {summary: Node down is down or in no cluster}
          - exp_labels: {job: quorate, instance: empty, severity: warning}
            exp_annotations: {summary: Node empty is down or in no cluster}
      - alertname: QuorateGatewayDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate-gateway, instance: g1, severity: warning}
            exp_annotations: {summary: Gateway g1 is down or not ready}
          - exp_labels: {job: quorate-gateway, instance: g2, severity: warning}
            exp_annotations: {summary: Gateway g2 is down or not ready}

  - name: the jobs of the Helm chart, with a pending pod and a namespace that has "gateway" in its name
    interval: 1m
    input_series:
      - {series: 'up{job="quorate/api-gateway/quorate", instance="down"}', values: 0x5}
      - {series: 'up{job="quorate/production/quorate", instance="a"}', values: 1x5}
      - {series: 'quorate_members{job="quorate/production/quorate", instance="a"}', values: 2x5}
      - {series: 'up{job="quorate/staging/quorate", instance="a"}', values: 1x5}
      - {series: 'quorate_members{job="quorate/staging/quorate", instance="a"}', values: 1x5}
    alert_rule_test:
      - alertname: QuorateNodeAway
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate/api-gateway/quorate, instance: down, severity: warning}
            exp_annotations: {summary: Node down is down or in no cluster}
          - exp_labels: {job: quorate/production/quorate, severity: warning}
            exp_annotations: {summary: A node has no scrape target}
      - {alertname: QuorateGatewayDown, eval_time: 3m, exp_alerts: []}

  - name: groups without a leader fire even if all their nodes are gone, and a failover does not
    interval: 1m
    input_series:
      - {series: 'quorate_shard_is_leader{job="quorate", instance="a", shard="1"}', values: 1 1 0x5}
      - {series: 'quorate_shard_is_leader{job="quorate", instance="b", shard="1"}', values: 0 0 1x5}
      - {series: 'quorate_shard_is_leader{job="quorate", instance="c", shard="2"}', values: 1 1 stale}
      - {series: 'quorate_control_is_leader{job="quorate", instance="a"}', values: 1 1 0x5}
    alert_rule_test:
      - alertname: QuorateNoLeader
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: quorate, shard: "2", severity: critical}
            exp_annotations: {summary: Shard 2 has no leader}
          - exp_labels: {job: quorate, severity: critical}
            exp_annotations: {summary: The control group has no leader}

  - name: full shards and evictions, but not a replica that catches up
    interval: 1m
    input_series:
      - {series: 'quorate_shard_full_ratio{job="quorate", instance="a", shard="1"}', values: 0.88x10}
      - {series: 'quorate_shard_full_ratio{job="quorate", instance="a", shard="2"}', values: 0.5x10}
      - {series: 'quorate_shard_idempotency_ratio{job="quorate", instance="a", shard="1"}', values: 0.8x10}
      - {series: 'quorate_shard_idempotency_ratio{job="quorate", instance="a", shard="2"}', values: 0.2x3 0.88x6}
      - {series: 'quorate_shard_evictions_total{job="quorate", instance="a", shard="1"}', values: 0x3 7x6}
      - {series: 'quorate_shard_evictions_total{job="quorate", instance="a", shard="2"}', values: 9x10}
      - {series: 'quorate_shard_evictions_total{job="quorate", instance="b", shard="2"}', values: 0x3 9x6}
    alert_rule_test:
      - alertname: QuorateShardNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, shard: "1", severity: warning}
            exp_annotations: {summary: Shard 1 is over 80% full}
      - alertname: QuorateIdempotencyNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, shard: "2", severity: warning}
            exp_annotations: {summary: Shard 2 has used over 80% of its memory for idempotency keys or handles}
      - alertname: QuorateEvicts
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, shard: "1", severity: warning}
            exp_annotations: {summary: Shard 1 has evicted keys within the last hour}

  - name: a policy or principal is named once, first near its share and then when it is refused
    interval: 1m
    input_series:
      - {series: 'quorate_memory_share_ratio{job="quorate", instance="a", budget="keys", policy="api"}', values: 0.8x3 1x9}
      - {series: 'quorate_memory_share_ratio{job="quorate", instance="b", budget="keys", policy="api"}', values: 0.8x3 1x9}
      - {series: 'quorate_memory_share_ratio{job="quorate", instance="a", budget="keys", policy="low"}', values: 0.79x12}
      - {series: 'quorate_memory_refused{job="quorate", instance="a", budget="keys", policy="api"}', values: _x4 1x4 stale}
      - series: quorate_memory_refused{job="quorate", instance="b", budget="handles", principal="token:shop"}
        values: _x4 1x4 stale
    alert_rule_test:
      - alertname: QuorateShareNearlyFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: quorate, budget: keys, policy: api, severity: warning}
            exp_annotations: {summary: api has used 80% or more of its share (keys)}
      - {alertname: QuorateShareNearlyFull, eval_time: 5m, exp_alerts: []}
      - alertname: QuorateMemoryRefused
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: quorate, budget: keys, policy: api, severity: warning}
            exp_annotations: {summary: api was refused memory (keys)}
          - exp_labels: {job: quorate, budget: handles, principal: "token:shop", severity: warning}
            exp_annotations: {summary: "token:shop was refused memory (handles)"}
      - {alertname: QuorateMemoryRefused, eval_time: 10m, exp_alerts: []}

  - name: what callers get, and lost time or data
    interval: 1m
    input_series:
      - {series: 'quorate_advice{job="quorate", instance="a", code="deadlines_missed_disk"}', values: 1x10}
      - {series: 'quorate_advice{job="quorate", instance="b", code="deadlines_missed_disk"}', values: 1x10}
      - {series: 'quorate_advice{job="quorate", instance="c", code="deadlines_missed_load"}', values: 1 stale}
      - {series: 'quorate_advice{job="quorate-eu", instance="a", code="deadlines_missed_unknown"}', values: 1x10}
      - {series: 'quorate_advice{job="quorate", instance="a", code="credentials_refused"}', values: 1x10}
      - {series: 'quorate_advice{job="quorate", instance="a", code="token_expiring"}', values: 1x10}
      - {series: 'quorate_time_behind_seconds{job="quorate", instance="a"}', values: 7200x10}
      - {series: 'quorate_time_behind_seconds{job="quorate-eu", instance="a"}', values: 3600x10}
      - {series: 'quorate_diverged_files{job="quorate", instance="a"}', values: 1x10}
      - {series: 'quorate_diverged_files{job="quorate", instance="b"}', values: 0x10}
    alert_rule_test:
      - alertname: QuorateDeadlinesMissed
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate, cause: disk, severity: critical}
            exp_annotations: {summary: "Checks miss their deadlines. Likely cause: disk"}
          - exp_labels: {job: quorate-eu, cause: unknown, severity: critical}
            exp_annotations: {summary: "Checks miss their deadlines. Likely cause: unknown"}
      - alertname: QuorateCredentialsRefused
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate, severity: critical}
            exp_annotations: &credentials
              summary: A known caller is refused, because its credentials have expired, were revoked or lack a right
      - alertname: QuorateTokenExpires
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, severity: warning}
            exp_annotations: {summary: A token expires soon}
      - alertname: QuorateTimeBehind
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, severity: critical}
            exp_annotations: {summary: The time of a shard is over an hour behind the clocks}
      - alertname: QuorateEntriesLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: quorate, instance: a, severity: critical}
            exp_annotations: {summary: Node a has saved committed data that the other nodes lost}

  - name: warnings, certificates and rejected files
    interval: 1m
    input_series:
      - {series: 'quorate_warnings{job="quorate", instance="a"}', values: 1x10}
      - {series: 'quorate_warnings{job="quorate", instance="b"}', values: 1 1 0x8}
      - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{job="quorate", instance="a"}', values: 86400x10}
      - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{job="quorate", instance="b"}', values: 864000x10}
      - {series: 'quorate_tls_ca_expiry_timestamp_seconds{job="quorate", instance="c"}', values: 864000x10}
      - {series: 'quorate_tls_reload_failed{job="quorate", instance="d"}', values: 1x10}
      - {series: 'quorate_gateway_reload_failing{job="quorate-gateway", instance="g", file="rules"}', values: 1x10}
      - series: quorate_gateway_certificate_expiry_timestamp_seconds{job="quorate-gateway", instance="g", file="tls"}
        values: 86400x10
      - series: quorate_gateway_certificate_expiry_timestamp_seconds{job="quorate-gateway", instance="h", file="tls"}
        values: 864000x10
    alert_rule_test:
      - alertname: QuorateWarns
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, instance: a, severity: warning}
            exp_annotations: {summary: "Node a has a disk, clock or network problem"}
      - alertname: QuorateCertificate
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, instance: a, severity: warning}
            exp_annotations: {summary: "A certificate of node a expires soon, or its new files were rejected"}
          - exp_labels: {job: quorate, instance: c, severity: warning}
            exp_annotations: {summary: "A certificate of node c expires soon, or its new files were rejected"}
          - exp_labels: {job: quorate, instance: d, severity: warning}
            exp_annotations: {summary: "A certificate of node d expires soon, or its new files were rejected"}
      - alertname: QuorateGatewayCertificate
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate-gateway, instance: g, file: tls, severity: warning}
            exp_annotations: {summary: "The tls certificate of gateway g expires soon"}
      - alertname: QuorateGatewayReload
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate-gateway, instance: g, file: rules, severity: warning}
            exp_annotations: {summary: "Gateway g rejected its new rules files, and uses the previous ones"}

  - name: unsuitable policies, a domain without rules and lost reports fire, and envoyproxy/ratelimit does not
    interval: 1m
    input_series:
      - {series: 'quorate_gateway_ready{job="gw", instance="g"}', values: 1x10}
      - {series: 'quorate_gateway_policy_conflicts{job="gw", instance="g"}', values: 1x10}
      - {series: 'quorate_gateway_policy_conflicts{job="gw", instance="h"}', values: 1 0x9}
      - {series: 'ratelimit_service_rate_limit_domain_not_found{job="gw", instance="g"}', values: 0+5x10}
      - {series: 'ratelimit_service_rate_limit_domain_not_found{job="other", instance="o"}', values: 0+5x10}
      - {series: 'quorate_gateway_lost_reports_total{job="gw", instance="g"}', values: 0 1x9}
      - {series: 'quorate_gateway_lost_reports_total{job="gw", instance="h"}', values: 0x10}
    alert_rule_test:
      - alertname: QuorateGatewayPolicyConflict
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: gw, instance: g, severity: warning}
            exp_annotations: {summary: "The cluster's policies do not suit Envoy's rules on gateway g"}
      - alertname: QuorateGatewayUnknownDomain
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: gw, instance: g, severity: warning}
            exp_annotations: {summary: "Gateway g has no rules for a domain that Envoy asks about, and admits its requests"}
      - alertname: QuorateGatewayReportsLost
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: gw, instance: g, severity: critical}
            exp_annotations: {summary: Gateway g could not record usage that Envoy has reported}

  - name: a gateway that cannot enforce its rules fires, and denials do not
    interval: 1m
    input_series:
      - {series: 'quorate_gateway_missing_policies{job="gw", instance="g", rules="envoy"}', values: 2x10}
      - {series: 'quorate_gateway_missing_policies{job="gw", instance="g", rules="forward_auth"}', values: 0x10}
      - {series: 'quorate_gateway_xds_connected{job="gw", instance="g"}', values: 0x10}
      - {series: 'quorate_gateway_xds_connected{job="gw", instance="h"}', values: 1 0 1x8}
      - {series: 'quorate_gateway_requests_total{job="gw", instance="g", route="rls", code="Unknown"}', values: 0+5x10}
      - {series: 'quorate_gateway_requests_total{job="gw", instance="h", route="rls", code="Ok"}', values: 0+5x10}
      - {series: 'quorate_gateway_requests_total{job="gw", instance="h", route="/auth", code="429"}', values: 0+5x10}
      - {series: 'quorate_gateway_requests_total{job="gw", instance="h", route="/v1/check", code="503"}', values: 0+5x10}
    alert_rule_test:
      - alertname: QuorateGatewayPolicies
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: gw, instance: g, rules: envoy, severity: critical}
            exp_annotations: {summary: The envoy rules of gateway g name policies that do not exist}
      - alertname: QuorateGatewayErrors
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: gw, instance: g, route: rls, severity: critical}
            exp_annotations: {summary: Gateway g fails calls of rls}
          - exp_labels: {job: gw, instance: h, route: /v1/check, severity: critical}
            exp_annotations: {summary: Gateway h fails calls of /v1/check}
      - alertname: QuorateGatewayXds
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: gw, instance: g, severity: warning}
            exp_annotations: {summary: Gateway g gets no rules from its xDS server}

  - name: a lasting fallback fires, and a full shard's degraded answers do not
    interval: 1m
    input_series:
      - series: quorate_client_degraded_total{job="shop", instance="s", policy="api", by="fail_open"}
        values: 0+5x10
      - series: quorate_client_degraded_total{job="shop", instance="s", policy="login", by="cluster"}
        values: 0+5x10
    alert_rule_test:
      - alertname: QuorateFallback
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: shop, policy: api, severity: critical}
            exp_annotations: {summary: Clients decide policy api without the cluster}

  - name: an old backup and a missing one fire, and a node that lags behind does not
    interval: 5m
    input_series:
      - series: quorate_last_backup_timestamp_seconds{job="stopped", instance="a"}
        values: 60x330
      - series: quorate_last_backup_timestamp_seconds{job="never", instance="a"}
        values: 0x330
      - series: quorate_last_backup_timestamp_seconds{job="daily", instance="a"}
        values: 60x288 86460x42
      - series: quorate_last_backup_timestamp_seconds{job="daily", instance="b"}
        values: 0x330
    alert_rule_test:
      - {alertname: QuorateBackupOld, eval_time: 25h, exp_alerts: []}
      - {alertname: QuorateNoBackup, eval_time: 25h, exp_alerts: []}
      - alertname: QuorateBackupOld
        eval_time: 27h
        exp_alerts:
          - exp_labels: {job: stopped, severity: warning}
            exp_annotations: {summary: The last backup is more than 26 hours old}
      - alertname: QuorateNoBackup
        eval_time: 27h
        exp_alerts:
          - exp_labels: {job: never, severity: warning}
            exp_annotations: {summary: The cluster has never been backed up}

  - name: an unfit node has one alert, and missing replicas add up over the leaders
    interval: 1m
    input_series:
      - {series: 'quorate_unfit{job="quorate", instance="a"}', values: 1x6}
      - {series: 'quorate_warnings{job="quorate", instance="a"}', values: 1x6}
      - {series: 'quorate_unfit{job="quorate", instance="b"}', values: 0 1 0x4}
      - {series: 'quorate_missing_replicas{job="quorate", instance="b"}', values: 2x6}
      - {series: 'quorate_missing_replicas{job="quorate", instance="c"}', values: 1x6}
      - {series: 'quorate_missing_replicas{job="quorate-restarted", instance="a"}', values: 0 0 0 3x3}
    alert_rule_test:
      - alertname: QuorateNodeUnfit
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate, instance: a, severity: warning}
            exp_annotations: {summary: Node a is unfit to lead}
      - {alertname: QuorateWarns, eval_time: 6m, exp_alerts: []}
      - alertname: QuorateMissingReplicas
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, severity: warning}
            exp_annotations: {summary: "Replicas that are missing, down or lagging: 3"}

  - name: a slow link fires unless a node that is down explains it
    interval: 1m
    input_series:
      - {series: 'quorate_slow_links{job="quorate", instance="a"}', values: 1x8}
      - {series: 'up{job="quorate", instance="b"}', values: 1x6 0 0}
    alert_rule_test:
      - alertname: QuorateSlowLinks
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: quorate, instance: a, severity: warning}
            exp_annotations: {summary: Node a has a slow or broken link to another node}
      - {alertname: QuorateSlowLinks, eval_time: 8m, exp_alerts: []}

  - name: a ready gateway that cannot decide fires with each symptom in turn, and a service does not
    interval: 1m
    input_series:
      - {series: 'quorate_gateway_ready{job="quorate-gateway", instance="g"}', values: 1x6}
      - {series: 'quorate_client_breakers_open{job="quorate-gateway", instance="g"}', values: 0 1 0x4}
      - {series: 'quorate_client_degraded_total{job="quorate-gateway", instance="g", by="local"}', values: 0x1 9x4}
      - {series: 'quorate_client_errors_total{job="quorate-gateway", instance="g", kind="deadline"}', values: 0x2 9x3}
      - {series: 'quorate_gateway_requests_total{job="quorate-gateway", instance="g", code="503"}', values: 0x3 9x2}
      - {series: 'quorate_client_errors_total{job="quorate-gateway", instance="g", kind="cost_above_max"}', values: 0+9x6}
      - {series: 'quorate_client_breakers_open{job="shop", instance="s"}', values: 1x6}
    alert_rule_test:
      - alertname: QuorateGatewayCannotDecide
        eval_time: 3m
        exp_alerts: &cannot_decide
          - exp_labels: {job: quorate-gateway, instance: g, severity: critical}
            exp_annotations: {summary: Gateway g gets no decision from the cluster for some or all checks}
      - {alertname: QuorateGatewayCannotDecide, eval_time: 4m, exp_alerts: *cannot_decide}
      - {alertname: QuorateGatewayCannotDecide, eval_time: 5m, exp_alerts: []}

  - name: each fault has its alert, which fires after two minutes and resolves at once
    interval: 15s
    input_series:
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="uncommitted", fault="cluster"}
        values: 0x3 1x15 0x8
      - series: quorate_unserved_lasting{job="quorate", instance="b", port="http", reason="connection_limit", fault="cluster"}
        values: 0x3 1x15 0x8
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="certificate_expired", fault="credentials"}
        values: 0x3 1x15 0x8
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="http", reason="unknown_policy", fault="caller"}
        values: 0x3 1x15 0x8
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="internal", fault="cluster"}
        values: 0x28
    alert_rule_test:
      - {alertname: QuorateRefuses, eval_time: 2m45s, exp_alerts: []}
      - {alertname: QuorateCredentialsRefused, eval_time: 2m45s, exp_alerts: []}
      - {alertname: QuorateCallerErrors, eval_time: 2m45s, exp_alerts: []}
      - alertname: QuorateRefuses
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate, reason: uncommitted, severity: critical}
            exp_annotations: {summary: "Nodes refuse checks: uncommitted"}
          - exp_labels: {job: quorate, reason: connection_limit, severity: critical}
            exp_annotations: {summary: "Nodes refuse checks: connection_limit"}
      - alertname: QuorateCredentialsRefused
        eval_time: 3m
        exp_alerts:
          - {exp_labels: {job: quorate, severity: critical}, exp_annotations: *credentials}
      - alertname: QuorateCallerErrors
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: quorate, reason: unknown_policy, severity: warning}
            exp_annotations: {summary: "A caller keeps sending calls that cannot be decided: unknown_policy"}
      - {alertname: QuorateRefuses, eval_time: 5m, exp_alerts: []}
      - {alertname: QuorateCredentialsRefused, eval_time: 5m, exp_alerts: []}
      - {alertname: QuorateCallerErrors, eval_time: 5m, exp_alerts: []}

  - name: what only gateways see fires a minute later, also beside the same alert of another cluster
    interval: 15s
    input_series:
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="table_full", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="forbidden", fault="credentials"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="invalid", fault="caller"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate-eu", instance="a", port="node", reason="invalid", fault="caller"}
        values: 0x3 1x36
    alert_rule_test:
      - {alertname: QuorateRefuses, eval_time: 3m45s, exp_alerts: []}
      - alertname: QuorateRefuses
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: quorate-gateway, reason: table_full, severity: critical}
            exp_annotations: {summary: "Gateways refuse checks: table_full"}
    promql_expr_test:
      - expr: count by (alertname, job, reason) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateRefuses", job="quorate-gateway", reason="table_full"}', value: 1}
          - {labels: '{alertname="QuorateCredentialsRefused", job="quorate-gateway"}', value: 1}
          - {labels: '{alertname="QuorateCallerErrors", job="quorate-gateway", reason="invalid"}', value: 1}
          - {labels: '{alertname="QuorateCallerErrors", job="quorate-eu", reason="invalid"}', value: 1}

  - name: two incidents of 90 seconds never fire, nor do strangers and redirects
    interval: 15s
    input_series:
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="no_leader", fault="cluster"}
        values: 0x3 1x5 0x3 1x5 0x20
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="credentials_ended", fault="credentials"}
        values: 0x3 1x5 0x3 1x5 0x20
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="invalid", fault="caller"}
        values: 0x3 1x5 0x3 1x5 0x20
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="connection_limit", fault="cluster"}
        values: 0x3 1x5 0x3 1x5 0x20
      - series: quorate_unserved_total{job="quorate", instance="a", port="node", reason="unauthenticated", fault="none"}
        values: 0+900x40
      - series: quorate_unserved_total{job="quorate", instance="a", port="node", reason="redirect", fault="none"}
        values: 0+900x40
    promql_expr_test:
      - expr: count by (alertname, job, reason) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples: []

  - name: one cause fires once, although several metrics, both ports and the gateways see it
    interval: 15s
    input_series:
      - series: quorate_refusals_total{job="quorate/p/q", instance="c", reason="overloaded"}
        values: 0x3 9+9x36
      - series: quorate_advice{job="quorate/p/q", instance="c", code="credentials_refused"}
        values: _x4 1x36
      - series: quorate_unserved_lasting{job="quorate/p/q", instance="a", port="node", reason="overloaded", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate/p/q", instance="b", port="http", reason="overloaded", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate-gateway/p/q", instance="g", port="gateway", reason="overloaded", fault="cluster"}
        values: 0x1 1x38
      - series: quorate_unserved_lasting{job="quorate/p/q", instance="a", port="node", reason="credentials_ended", fault="credentials"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate/p/q", instance="b", port="http", reason="credentials_ended", fault="credentials"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate-gateway/p/q", instance="g", port="gateway", reason="credentials_ended", fault="credentials"}
        values: 0x1 1x38
      - series: quorate_unserved_lasting{job="quorate/p/q", instance="a", port="node", reason="unknown_policy", fault="caller"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate/p/q", instance="b", port="http", reason="unknown_policy", fault="caller"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate-gateway/p/q", instance="g", port="gateway", reason="unknown_policy", fault="caller"}
        values: 0x1 1x38
    promql_expr_test:
      - expr: count by (alertname, job, reason) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateRefuses", job="quorate/p/q", reason="overloaded"}', value: 1}
          - {labels: '{alertname="QuorateCredentialsRefused", job="quorate/p/q"}', value: 1}
          - {labels: '{alertname="QuorateCallerErrors", job="quorate/p/q", reason="unknown_policy"}', value: 1}

  - name: a shard without a leader blames nothing else, but a control group without one hides no refusals
    interval: 15s
    input_series:
      - series: quorate_shard_is_leader{job="quorate", instance="a", shard="1"}
        values: 1x3 0x36
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="no_leader", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="uncommitted", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="unavailable", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="deadline", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_control_is_leader{job="quorate-eu", instance="a"}
        values: 1x3 0x36
      - series: quorate_unserved_lasting{job="quorate-eu", instance="a", port="node", reason="uncommitted", fault="cluster"}
        values: 0x3 1x36
    promql_expr_test:
      - expr: count by (alertname, job, reason) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateNoLeader", job="quorate"}', value: 1}
          - {labels: '{alertname="QuorateNoLeader", job="quorate-eu"}', value: 1}
          - {labels: '{alertname="QuorateRefuses", job="quorate-eu", reason="uncommitted"}', value: 1}

  - name: an alert that names the cause is the only one, even if it starts later
    interval: 15s
    input_series:
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="deadline", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_advice{job="quorate", instance="a", code="deadlines_missed_disk"}
        values: _x6 1x34
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="unavailable", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_gateway_ready{job="quorate-gateway", instance="g"}
        values: 1x40
      - series: quorate_client_breakers_open{job="quorate-gateway", instance="g"}
        values: 0x5 1x34
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="h", port="gateway", reason="internal", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_gateway_requests_total{job="quorate-gateway", instance="h", route="/v1/check", code="500"}
        values: _x4 9+9x36
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="unknown_policy", fault="caller"}
        values: 0x3 1x36
      - series: quorate_gateway_missing_policies{job="quorate-gateway", instance="g", rules="envoy"}
        values: 0x3 1x36
    promql_expr_test:
      - expr: count by (alertname, job, reason) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateDeadlinesMissed", job="quorate"}', value: 1}
          - {labels: '{alertname="QuorateGatewayCannotDecide", job="quorate-gateway"}', value: 1}
          - {labels: '{alertname="QuorateGatewayErrors", job="quorate-gateway"}', value: 1}
          - {labels: '{alertname="QuorateGatewayPolicies", job="quorate-gateway"}', value: 1}

  - name: an alert that only keeps pending hides nothing, and a gateway's limit of connections is its own cause
    interval: 15s
    input_series:
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="unavailable", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_gateway_ready{job="quorate-gateway", instance="g"}
        values: 1x40
      - series: quorate_client_breakers_open{job="quorate-gateway", instance="g"}
        values: 1x6 0 1x6 0 1x6 0 1x6 0 1x6 0 0
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="h", port="gateway", reason="connection_limit", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_gateway_requests_total{job="quorate-gateway", instance="h", route="/v1/check", code="500"}
        values: 0+9x40
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="connection_limit", fault="cluster"}
        values: 0x3 1x36
    promql_expr_test:
      - expr: count by (alertname, job, reason) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateRefuses", job="quorate-gateway", reason="unavailable"}', value: 1}
          - {labels: '{alertname="QuorateRefuses", job="quorate-gateway", reason="connection_limit"}', value: 1}
          - {labels: '{alertname="QuorateRefuses", job="quorate", reason="connection_limit"}', value: 1}
          - {labels: '{alertname="QuorateGatewayErrors", job="quorate-gateway"}', value: 1}

  - name: other alerts that come and go without firing hide nothing
    interval: 15s
    input_series:
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="deadline", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_shard_is_leader{job="quorate", instance="a", shard="1"}
        values: 0x2 1 0x2 1 0x2 1 0x2 1 0x2 1 0x2 1 0x2 1 0x2 1 0x2 1 0x2 1
      - series: quorate_advice{job="quorate", instance="a", code="deadlines_missed_disk"}
        values: 1x2 stale 1x2 stale 1x2 stale 1x2 stale 1x2 stale 1x2 stale 1x2 stale 1x2 stale 1x2 stale 1x2 stale
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="table_full", fault="cluster"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="table_full", fault="cluster"}
        values: 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="forbidden", fault="credentials"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="forbidden", fault="credentials"}
        values: 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0
      - series: quorate_unserved_lasting{job="quorate-gateway", instance="g", port="gateway", reason="unknown_policy", fault="caller"}
        values: 0x3 1x36
      - series: quorate_unserved_lasting{job="quorate", instance="a", port="node", reason="unknown_policy", fault="caller"}
        values: 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0
      - series: quorate_gateway_missing_policies{job="quorate-gateway", instance="g", rules="envoy"}
        values: 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0 1x2 0
    promql_expr_test:
      - expr: count by (alertname, job, reason) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateRefuses", job="quorate", reason="deadline"}', value: 1}
          - {labels: '{alertname="QuorateRefuses", job="quorate-gateway", reason="table_full"}', value: 1}
          - {labels: '{alertname="QuorateCredentialsRefused", job="quorate-gateway"}', value: 1}
          - {labels: '{alertname="QuorateCallerErrors", job="quorate-gateway", reason="unknown_policy"}', value: 1}

  - name: a dead gateway fires in any job with "gateway" in its name, also after a day, and another product does not
    interval: 5m
    input_series:
      - {series: 'up{job="gateway", instance="g"}', values: 1 0x310}
      - {series: 'quorate_gateway_ready{job="gateway", instance="g"}', values: 1 stale}
      - {series: 'up{job="ratelimit-gateway", instance="running"}', values: 1x311}
      - {series: 'quorate_gateway_ready{job="ratelimit-gateway", instance="running"}', values: 1x311}
      - {series: 'up{job="ratelimit-gateway", instance="new"}', values: 0x311}
      - {series: 'up{job="api-gateway", instance="other"}', values: 1 0x310}
    alert_rule_test:
      - alertname: QuorateGatewayDown
        eval_time: 10m
        exp_alerts: &dead_gateways
          - exp_labels: {job: gateway, instance: g, severity: warning}
            exp_annotations: {summary: Gateway g is down or not ready}
          - exp_labels: {job: ratelimit-gateway, instance: new, severity: warning}
            exp_annotations: {summary: Gateway new is down or not ready}
      - {alertname: QuorateGatewayDown, eval_time: 25h, exp_alerts: *dead_gateways}
      - {alertname: QuorateNodeAway, eval_time: 10m, exp_alerts: []}
