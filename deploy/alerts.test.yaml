# Tests for alerts.yaml. Run them with: promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 15s
tests:
  - name: a healthy outbox fires no alert
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_oldest_unsent_seconds{outbox="shop"}', values: 4x120}
    promql_expr_test:
      - expr: &rang group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []
  - name: events wait for the next scheduled run
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 0x120}
      - {series: 'pillarbox_outbox_oldest_unsent_seconds{outbox="shop"}', values: 200x120}
      - {series: 'pillarbox_outbox_between_runs{outbox="shop"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  - name: the last relay crashes, and `pillarbox metrics` reports it
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x20 0x100}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="no-relay"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxWithoutRelay"}', value: 1}]
  - name: the last relay crashes, and nothing else exports metrics
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x20 stale}
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="billing"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxMetricsMissing"}', value: 1}]
  - name: no metrics were ever scraped
    interval: 15s
    input_series: []
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxMetricsMissing"}', value: 1}]
  - name: a rolling update, with a minute without any relay, fires no alert
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop",instance="a"}', values: 2x20 stale _x5 2x95}
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop",instance="b"}', values: 2x22 stale _x5 2x95}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="no-relay"}', values: _x22 2x4 stale}
      - {series: 'pillarbox_outbox_oldest_unsent_seconds{outbox="shop"}', values: 0x22 0+15x4 0x95}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  - name: lag above 5 s
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_oldest_unsent_seconds{outbox="shop"}', values: 0x20 6x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxLate"}', value: 1}]
  - name: dead letters
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="dead-letters"}', values: _x20 1x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxDeadLetters"}', value: 1}]
  - name: a crash loop
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="crash-loop"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxCrashLoop"}', value: 1}]
  - name: orphans
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="orphans"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxOrphans"}', value: 1}]
  - name: the metrics are stale
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_refresh_age_seconds{outbox="shop"}', values: 0+15x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxMetricsStale"}', value: 1}]
  - name: a consumer that restarts for a minute and then catches up fires no alert
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-down"}', values: _x20 2x4 stale}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-behind"}', values: _x25 1x12 stale}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  - name: a stopped consumer for which no events wait fires no alert
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-down"}', values: _x20 1x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  - name: a consumer is down while events wait
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-down"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerDown"}', value: 1}]
  - name: a consumer stays behind
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-behind"}', values: _x20 1x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerBehind"}', value: 1}]
  - name: a pause fires an alert only when it has become critical
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-paused"}', values: 1x100 2x20}
    promql_expr_test:
      - expr: *rang
        eval_time: 24m
        exp_samples: []
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerStillPaused"}', value: 1}]
  - name: a handler is stuck
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="handler-stuck"}', values: _x20 1x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxHandlerStuck"}', value: 1}]
  - name: two environments share a consumer
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-shared"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerShared"}', value: 1}]
  - name: a consumer has missed events
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-missed-events"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerMissedEvents"}', value: 1}]
  - name: a queue can discard events
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="queue-discards"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxQueueUnsafe"}', value: 1}]
  - name: nobody consumes a destination
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="destination-unconsumed"}', values: _x20 1x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxDestinationUnconsumed"}', value: 1}]
  - name: a consumer fails every event
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-failing"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerFailing"}', value: 1}]
  - name: a consumer holds a key behind a dead letter
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-held-keys"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxKeysHeld"}', value: 1}]
  - name: the consumers cannot be read
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="partial-view"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxHealthUnknown"}', value: 1}]
  - name: a detail cannot be read, and briefly the consumers too
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="partial-view"}', values: _x20 2x8 1x92}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxPartiallyReadable"}', value: 1}]
  - name: a consumer has reached its limit of unfinished events
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-parked-limit"}', values: _x20 2x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerFull"}', value: 1}]
  - name: a consumer has reached half of that limit
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-parked-limit"}', values: _x20 1x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerHalfFull"}', value: 1}]
  - name: a consumer's brief retries fire no alert
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",cause="consumer-retries"}', values: _x20 0.5x100}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  # With the recommended grants, a relay cannot read the inbox, and reports `partial-view`. `pillarbox metrics` can read it.
  - name: a healthy service has no ticket although its relay cannot read the inbox
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="metrics"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  - name: only a relay that cannot read the inbox is scraped
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxPartiallyReadable"}', value: 1}]
  - name: no process can read everything
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="metrics"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="partial-view"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxPartiallyReadable"}', value: 1}]
  - name: a pause does not page although the relay cannot see it
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="consumer-behind"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="metrics"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-paused"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  - name: a pause does not page if the relay can read the inbox
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="consumer-paused"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: []
  - name: another consumer is slow during a pause
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="consumer-behind"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="metrics"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-paused"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-behind"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerBehind"}', value: 1}]
  - name: another consumer is dead during a pause
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="consumer-behind"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="consumer-down"}', values: 2x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="metrics"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-paused"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-down"}', values: 2x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerDown"}', value: 1}]
  - name: a consumer is slow, and only the relay is scraped
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="consumer-behind"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerBehind"}', value: 1}, {labels: '{alertname="OutboxPartiallyReadable"}', value: 1}]
  - name: a consumer is dead, and only the relay is scraped
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="relay"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="relay",cause="consumer-down"}', values: 2x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerDown"}', value: 1}, {labels: '{alertname="OutboxPartiallyReadable"}', value: 1}]
  - name: a pause in another service with the same outbox name does not hide a slow consumer
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="metrics"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-behind"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="other"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="other",cause="consumer-paused"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerBehind"}', value: 1}]
  - name: a process that sees the pause still reports a slow consumer if it cannot read some other part
    interval: 15s
    input_series:
      - {series: 'pillarbox_outbox_refresh_duration_seconds{outbox="shop"}', values: 1x120}
      - {series: 'pillarbox_outbox_relays{outbox="shop",job="metrics"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="partial-view"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-paused"}', values: 1x120}
      - {series: 'pillarbox_outbox_finding{outbox="shop",job="metrics",cause="consumer-behind"}', values: 1x120}
    promql_expr_test:
      - expr: *rang
        eval_time: 30m
        exp_samples: [{labels: '{alertname="OutboxConsumerBehind"}', value: 1}, {labels: '{alertname="OutboxPartiallyReadable"}', value: 1}]
