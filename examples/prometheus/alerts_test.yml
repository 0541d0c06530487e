# Run with `promtool test rules alerts_test.yml`. Series have one sample a minute.
rule_files: [alerts.yml]
evaluation_interval: 30s

tests:
  - name: a healthy app fires nothing, through a deployment and passing faults
    interval: 1m
    input_series:
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0", instance="old"}
        values: 3x19 stale
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0", instance="new"}
        values: _x22 5000x4 3x40
      - series: saferetry_outbox_oldest_seconds{app="shop", instance="old"}
        values: 0x19 stale
      - series: saferetry_outbox_oldest_seconds{app="shop", instance="new"}
        values: _x22 120 0x40
      - series: saferetry_outbox_items{app="shop", kind="parked"}
        values: 0x60
      - series: saferetry_outbox_items{app="shop", kind="calls"}
        values: 9x60
      - series: saferetry_outbox_items{app="shop", kind="scheduled"}
        values: 10000x60
      - series: saferetry_events_total{kind="done", app="shop", handler="add"}
        values: 0+100x60
      - series: saferetry_events_total{kind="paused", app="shop", handler="add"}
        values: _x22 1 2x40
      - series: saferetry_events_total{kind="unready", app="shop"}
        values: _x22 1 2x40
      - series: saferetry_events_total{kind="blocked", app="shop", handler="receipts"}
        values: _x22 3x40
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock"}
        values: 0+6x60
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting"}
        values: 0x60
      - series: saferetry_dead_letters{app="shop", topic="orders", state="lost"}
        values: 0x60
      - series: saferetry_consumer_in_flight_seconds{app="shop", topic="orders", partition="0"}
        values: 0x9 30 90 150 0x40
      - series: saferetry_problems{app="shop", kind="unknown_calls", instance="old"}
        values: 0x14 1x4 stale
      - series: saferetry_problems{app="shop", kind="unknown_calls", instance="new"}
        values: _x14 0x45
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 60m
        exp_samples: []

  - name: a process that has gone
    interval: 1m
    input_series:
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0"}
        values: 0x9 stale
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="1"}
        values: 0x9 stale
      - series: saferetry_outbox_oldest_seconds{app="shop"}
        values: 0x9 stale
    alert_rule_test:
      - alertname: SaferetryConsumerDown
        eval_time: 20m
        exp_alerts: &consumer_down
          - exp_labels: {severity: critical, app: shop, topic: orders}
            exp_annotations:
              summary: shop has no consumer for 2 partitions of orders
              runbook: docs/runbook.md#saferetryconsumerdown
      - alertname: SaferetryWorkerDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, app: shop}
            exp_annotations:
              summary: No process reports on the outbox of shop
              runbook: docs/runbook.md#saferetryworkerdown

  - name: a crash loop, in which the consumer is scraped now and then
    interval: 1m
    input_series:
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0"}
        values: &crash_loop 0x9 stale _x3 7 stale _x3 8 stale _x3 9 stale
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="1"}
        values: *crash_loop
    alert_rule_test:
      - alertname: SaferetryConsumerDown
        eval_time: 24m30s
        exp_alerts: *consumer_down

  - name: dead letters fire until they are gone, also while no worker runs
    interval: 1m
    input_series:
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting", instance="a"}
        values: 9x9 stale _x19 7x9 0x9
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting", instance="b"}
        values: 9x9 stale
      - series: saferetry_dead_letters{app="shop", topic="orders", state="lost", instance="a"}
        values: 0x9 stale _x19 2x9 0x9
    alert_rule_test:
      - alertname: SaferetryDeadLettersWaiting
        eval_time: 5m
        exp_alerts: &nine_letters
          - exp_labels: {severity: warning, app: shop, topic: orders}
            exp_annotations:
              summary: shop has 9 dead letters of orders waiting
              runbook: docs/runbook.md#saferetrydeadletterswaiting
      - alertname: SaferetryDeadLettersWaiting
        eval_time: 25m
        exp_alerts: *nine_letters
      - alertname: SaferetryDeadLettersLost
        eval_time: 25m
      - alertname: SaferetryDeadLettersLost
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, app: shop, topic: orders}
            exp_annotations:
              summary: Kafka has deleted 2 dead letters of orders that shop still needs
              runbook: docs/runbook.md#saferetrydeadletterslost
      - alertname: SaferetryDeadLettersWaiting
        eval_time: 42m
      - alertname: SaferetryDeadLettersLost
        eval_time: 42m

  - name: a handler that hangs, in a worker that is restarted
    interval: 1m
    input_series:
      - series: saferetry_consumer_in_flight_seconds{app="shop", topic="orders", partition="0"}
        values: 0+60x4 stale 360 420 stale _x2 660 0x5
    alert_rule_test:
      - alertname: SaferetryMessageStuck
        eval_time: 6m30s
        exp_alerts: &stuck
          - exp_labels: {severity: critical, app: shop, topic: orders, partition: "0"}
            exp_annotations:
              summary: shop does not get past a message of orders/0
              runbook: docs/runbook.md#saferetrymessagestuck
      - alertname: SaferetryMessageStuck
        eval_time: 10m
        exp_alerts: *stuck
      - alertname: SaferetryMessageStuck
        eval_time: 14m

  - name: work under a former name
    interval: 1m
    input_series:
      - series: saferetry_problems{app="shop", kind="other_app"}
        values: 2x19 0x5
      - series: saferetry_problems{app="shop", kind="parked_calls"}
        values: 1x25
    alert_rule_test:
      - alertname: SaferetryUnknownWork
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, app: shop, kind: other_app}
            exp_annotations:
              summary: "shop has found work that it cannot process: other_app"
              runbook: docs/runbook.md#saferetryunknownwork
      - alertname: SaferetryUnknownWork
        eval_time: 22m

  - name: a single event counts, although it creates its counter
    interval: 1m
    input_series:
      - series: saferetry_events_total{kind="failed", app="shop", handler="add", error="KeyError"}
        values: _x20 1x20 2x20
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect"}
        values: _x20 1x40
      - series: saferetry_events_total{kind="stopped", app="shop", error="SafeRetryError"}
        values: _x20 1x40
    alert_rule_test:
      - alertname: SaferetryHandlerFailing
        eval_time: 21m
        exp_alerts: &handler_failing
          - exp_labels: {severity: warning, app: shop, handler: add, error: KeyError}
            exp_annotations:
              summary: add of shop has failed with KeyError
              runbook: docs/runbook.md#saferetryhandlerfailing
      - alertname: SaferetryHandlerFailing
        eval_time: 35m
        exp_alerts: []
      - alertname: SaferetryHandlerFailing
        eval_time: 42m
        exp_alerts: *handler_failing
      - alertname: SaferetryOperationsFailing
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, error: AutoReconnect}
            exp_annotations:
              summary: MongoDB operations fail with AutoReconnect despite retries
              runbook: docs/runbook.md#saferetryoperationsfailing
      - alertname: SaferetryRunStopped
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, app: shop, error: SafeRetryError}
            exp_annotations:
              summary: shop has stopped with SafeRetryError
              runbook: docs/runbook.md#saferetryrunstopped

  - name: faults that last
    interval: 1m
    input_series:
      - series: saferetry_events_total{kind="paused", app="shop", handler="add"}
        values: 1+1x30
      - series: saferetry_events_total{kind="unready", app="shop"}
        values: 1+1x30
      - series: saferetry_events_total{kind="blocked", app="shop", handler="receipts"}
        values: 1+12x30
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0"}
        values: 600x30
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="1"}
        values: 700x30
      - series: saferetry_outbox_oldest_seconds{app="shop"}
        values: 0+60x30
      - series: saferetry_outbox_items{app="shop", kind="parked", instance="a"}
        values: 3x30
      - series: saferetry_outbox_items{app="shop", kind="parked", instance="b"}
        values: 3x30
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock"}
        values: 0+120x30
    alert_rule_test:
      - alertname: SaferetryPartitionPaused
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, app: shop, handler: add}
            exp_annotations:
              summary: add of shop keeps waiting to retry a message
              runbook: docs/runbook.md#saferetrypartitionpaused
      - alertname: SaferetryNotReady
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, app: shop}
            exp_annotations:
              summary: shop keeps reporting that it is not ready
              runbook: docs/runbook.md#saferetrynotready
      - alertname: SaferetryTopicBlocked
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, app: shop, handler: receipts}
            exp_annotations:
              summary: shop cannot publish to receipts
              runbook: docs/runbook.md#saferetrytopicblocked
      - alertname: SaferetryLagHigh
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, app: shop, topic: orders}
            exp_annotations:
              summary: shop is 1300 messages behind in orders
              runbook: docs/runbook.md#saferetrylaghigh
      - alertname: SaferetryOutboxOverdue
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, app: shop}
            exp_annotations:
              summary: The outbox of shop has an item that is over five minutes old
              runbook: docs/runbook.md#saferetryoutboxoverdue
      - alertname: SaferetryCallsParked
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, app: shop}
            exp_annotations:
              summary: shop has 3 parked after-commit calls
              runbook: docs/runbook.md#saferetrycallsparked
      - alertname: SaferetryContention
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, app: shop, collection: shop.stock}
            exp_annotations:
              summary: Calls of shop wait for documents in shop.stock
              runbook: docs/runbook.md#saferetrycontention

  - name: a loop that waits for most of its time, which is never more than one call
    interval: 1m
    input_series:
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock"}
        values: 0+50x30
    alert_rule_test:
      - alertname: SaferetryContention
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, app: shop, collection: shop.stock}
            exp_annotations:
              summary: Calls of shop wait for documents in shop.stock
              runbook: docs/runbook.md#saferetrycontention

  # The next three cases feed every alert. Their counters hold the events of a past incident, whose
  # alerts end after ten minutes. The service is healthy from then on.
  - name: no alert fires for a failed scrape
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x19 0 1x30
      - series: saferetry_events_total{kind="stopped", app="shop", error="SafeRetryError", instance="a"}
        values: 20x19 stale 20x30
      - series: saferetry_events_total{kind="unready", app="shop", instance="a"}
        values: 20x19 stale 20x30
      - series: saferetry_events_total{kind="paused", app="shop", handler="add", instance="a"}
        values: 20x19 stale 20x30
      - series: saferetry_events_total{kind="failed", app="shop", handler="add", error="KeyError", instance="a"}
        values: 20x19 stale 20x30
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 20x19 stale 20x30
      - series: saferetry_events_total{kind="blocked", app="shop", handler="receipts", instance="a"}
        values: 20x19 stale 20x30
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0", instance="a"}
        values: 0x19 stale 0x30
      - series: saferetry_consumer_in_flight_seconds{app="shop", topic="orders", partition="0", instance="a"}
        values: 0x19 stale 0x30
      - series: saferetry_outbox_oldest_seconds{app="shop", instance="a"}
        values: 0x19 stale 0x30
      - series: saferetry_outbox_items{app="shop", kind="parked", instance="a"}
        values: 0x19 stale 0x30
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting", instance="a"}
        values: 0x19 stale 0x30
      - series: saferetry_dead_letters{app="shop", topic="orders", state="lost", instance="a"}
        values: 0x19 stale 0x30
      - series: saferetry_problems{app="shop", kind="unknown_calls", instance="a"}
        values: 0x19 stale 0x30
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock", instance="a"}
        values: 900+6x19 stale 1026+6x30
      - series: saferetry_messages_total{kind="done", app="shop", topic="orders", instance="a"}
        values: 100+6x19 stale 226+6x30
      - series: saferetry_messages_total{kind="failed", app="shop", topic="orders", instance="a"}
        values: 20x19 stale 20x30
    promql_expr_test: &nothing_fires
      - expr: count_over_time(ALERTS{alertstate="firing"}[35m])
        eval_time: 50m
        exp_samples: []

  - name: no alert fires for a restarted process
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x19 0 0 1x30
      - series: saferetry_events_total{kind="stopped", app="shop", error="SafeRetryError", instance="a"}
        values: 20x19 stale
      - series: saferetry_events_total{kind="unready", app="shop", instance="a"}
        values: 20x19 stale
      - series: saferetry_events_total{kind="paused", app="shop", handler="add", instance="a"}
        values: 20x19 stale
      - series: saferetry_events_total{kind="failed", app="shop", handler="add", error="KeyError", instance="a"}
        values: 20x19 stale
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 20x19 stale
      - series: saferetry_events_total{kind="blocked", app="shop", handler="receipts", instance="a"}
        values: 20x19 stale
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0", instance="a"}
        values: 0x19 stale _ 5000x3 0x26
      - series: saferetry_consumer_in_flight_seconds{app="shop", topic="orders", partition="0", instance="a"}
        values: 0x19 stale _ 0x30
      - series: saferetry_outbox_oldest_seconds{app="shop", instance="a"}
        values: 0x19 stale _ 0x30
      - series: saferetry_outbox_items{app="shop", kind="parked", instance="a"}
        values: 0x19 stale _ 0x30
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting", instance="a"}
        values: 0x19 stale _ 0x30
      - series: saferetry_dead_letters{app="shop", topic="orders", state="lost", instance="a"}
        values: 0x19 stale _ 0x30
      - series: saferetry_problems{app="shop", kind="unknown_calls", instance="a"}
        values: 0x19 stale _ 0x30
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock", instance="a"}
        values: 900+6x19 stale _ 0+6x30
      - series: saferetry_messages_total{kind="done", app="shop", topic="orders", instance="a"}
        values: 100+6x19 stale _ 0+6x30
      - series: saferetry_messages_total{kind="failed", app="shop", topic="orders", instance="a"}
        values: 20x19 stale
    promql_expr_test: *nothing_fires

  - name: no alert fires for a rolling deploy
    interval: 1m
    input_series:
      - series: up{instance="old"}
        values: 1x17 0 1 1 0 stale
      - series: saferetry_events_total{kind="stopped", app="shop", error="SafeRetryError", instance="old"}
        values: 20x17 stale 20 20 stale
      - series: saferetry_events_total{kind="unready", app="shop", instance="old"}
        values: 20x17 stale 20 20 stale
      - series: saferetry_events_total{kind="paused", app="shop", handler="add", instance="old"}
        values: 20x17 stale 20 20 stale
      - series: saferetry_events_total{kind="failed", app="shop", handler="add", error="KeyError", instance="old"}
        values: 20x17 stale 20 20 stale
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="old"}
        values: 20x17 stale 20 20 stale
      - series: saferetry_events_total{kind="blocked", app="shop", handler="receipts", instance="old"}
        values: 20x17 stale 20 20 stale
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0", instance="old"}
        values: 0x17 stale 0 0 stale
      - series: saferetry_consumer_in_flight_seconds{app="shop", topic="orders", partition="0", instance="old"}
        values: 0x17 stale 0 0 stale
      - series: saferetry_outbox_oldest_seconds{app="shop", instance="old"}
        values: 0x17 stale 0 0 stale
      - series: saferetry_outbox_items{app="shop", kind="parked", instance="old"}
        values: 0x17 stale 0 0 stale
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting", instance="old"}
        values: 0x17 stale 0 0 stale
      - series: saferetry_dead_letters{app="shop", topic="orders", state="lost", instance="old"}
        values: 0x17 stale 0 0 stale
      - series: saferetry_problems{app="shop", kind="unknown_calls", instance="old"}
        values: 0x17 stale 0 0 stale
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock", instance="old"}
        values: 900+6x17 stale 1014 1020 stale
      - series: up{instance="new"}
        values: _x19 0 1x30
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0", instance="new"}
        values: _x22 5000x3 0x25
      - series: saferetry_consumer_in_flight_seconds{app="shop", topic="orders", partition="0", instance="new"}
        values: _x20 0x30
      - series: saferetry_outbox_oldest_seconds{app="shop", instance="new"}
        values: _x20 0x30
      - series: saferetry_outbox_items{app="shop", kind="parked", instance="new"}
        values: _x20 0x30
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting", instance="new"}
        values: _x20 0x30
      - series: saferetry_dead_letters{app="shop", topic="orders", state="lost", instance="new"}
        values: _x20 0x30
      - series: saferetry_problems{app="shop", kind="unknown_calls", instance="new"}
        values: _x20 0x30
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock", instance="new"}
        values: _x22 0+6x28
      - series: saferetry_messages_total{kind="done", app="shop", topic="orders", instance="old"}
        values: 100+6x17 stale 214 220 stale
      - series: saferetry_messages_total{kind="failed", app="shop", topic="orders", instance="old"}
        values: 20x17 stale 20 20 stale
      - series: saferetry_messages_total{kind="done", app="shop", topic="orders", instance="new"}
        values: _x22 0+6x28
    promql_expr_test: *nothing_fires

  - name: one slow rebalance, which each of five workers reports once
    interval: 1m
    input_series:
      - series: saferetry_events_total{kind="unready", app="shop", instance="a"}
        values: _x20 1x30
      - series: saferetry_events_total{kind="unready", app="shop", instance="b"}
        values: _x20 1x30
      - series: saferetry_events_total{kind="unready", app="shop", instance="c"}
        values: _x20 1x30
      - series: saferetry_events_total{kind="unready", app="shop", instance="d"}
        values: _x20 1x30
      - series: saferetry_events_total{kind="unready", app="shop", instance="e"}
        values: _x20 1x30
    promql_expr_test: *nothing_fires

  - name: a gap in Prometheus's own data does not make a counter new
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x14 _x20 1x20
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 3x14 _x20 3x20
    promql_expr_test: *nothing_fires

  - name: a failure counts although it has happened while scrapes failed
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x19 0x14 1x9
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 3x19 stale _x14 4x9
    promql_expr_test:
      - expr: count(ALERTS{alertname="SaferetryOperationsFailing", alertstate="firing"})
        eval_time: 36m
        exp_samples: [{value: 1}]

  - name: a new process's first failure counts, even before its first scrape
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: _x19 0 1x9
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: _x20 1x9
    promql_expr_test:
      - expr: count(ALERTS{alertname="SaferetryOperationsFailing", alertstate="firing"})
        eval_time: 21m
        exp_samples: [{value: 1}]

  - name: a restarted process's first failure counts, although its counter looks unchanged
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x19 0 1x9
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 1x19 stale 1x9
      - series: saferetry_events_created{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 0x19 stale 1250x9
    promql_expr_test:
      - expr: count(ALERTS{alertname="SaferetryOperationsFailing", alertstate="firing"})
        eval_time: 22m
        exp_samples: [{value: 1}]

  - name: without creation times, a first failure counts some time after a restart
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x19 0 1x29
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 1x19 stale _x19 1x9
    promql_expr_test:
      - expr: count(ALERTS{alertname="SaferetryOperationsFailing", alertstate="firing"})
        eval_time: 41m
        exp_samples: [{value: 1}]

  - name: lasting faults fire despite a failed scrape
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x9 0 1x20
      - series: saferetry_events_total{kind="stopped", app="shop", error="SafeRetryError", instance="a"}
        values: 1+12x9 stale 133+12x20
      - series: saferetry_events_total{kind="unready", app="shop", instance="a"}
        values: 1+12x9 stale 133+12x20
      - series: saferetry_events_total{kind="paused", app="shop", handler="add", instance="a"}
        values: 1+12x9 stale 133+12x20
      - series: saferetry_events_total{kind="failed", app="shop", handler="add", error="KeyError", instance="a"}
        values: 1+12x9 stale 133+12x20
      - series: saferetry_events_total{kind="gave_up", handler="insert", error="AutoReconnect", instance="a"}
        values: 1+12x9 stale 133+12x20
      - series: saferetry_events_total{kind="blocked", app="shop", handler="receipts", instance="a"}
        values: 1+12x9 stale 133+12x20
      - series: saferetry_consumer_lag{app="shop", topic="orders", partition="0", instance="a"}
        values: 2000x9 stale 2000x20
      - series: saferetry_consumer_in_flight_seconds{app="shop", topic="orders", partition="0", instance="a"}
        values: 2000x9 stale 2000x20
      - series: saferetry_outbox_oldest_seconds{app="shop", instance="a"}
        values: 2000x9 stale 2000x20
      - series: saferetry_outbox_items{app="shop", kind="parked", instance="a"}
        values: 2000x9 stale 2000x20
      - series: saferetry_dead_letters{app="shop", topic="orders", state="waiting", instance="a"}
        values: 2000x9 stale 2000x20
      - series: saferetry_dead_letters{app="shop", topic="orders", state="lost", instance="a"}
        values: 2000x9 stale 2000x20
      - series: saferetry_problems{app="shop", kind="unknown_calls", instance="a"}
        values: 2000x9 stale 2000x20
      - series: saferetry_contention_seconds_sum{app="shop", handler="add", collection="shop.stock", instance="a"}
        values: 0+120x9 stale 1320+120x20
      - series: saferetry_messages_total{kind="done", app="shop", topic="orders", instance="a"}
        values: 0+60x9 stale 660+60x20
      - series: saferetry_messages_total{kind="failed", app="shop", topic="orders", instance="a"}
        values: 0+60x9 stale 660+60x20
    promql_expr_test:
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 30m
        exp_samples: [{value: 15}]  # all but the two alerts on missing processes

  - name: a restart does not resolve the alert for a lasting fault
    interval: 1m
    input_series:
      - series: up{instance="a"}
        values: 1x40
      - series: saferetry_events_total{kind="paused", app="shop", handler="add", instance="a"}
        values: 1+1x29 1+1x10
      - series: saferetry_events_created{kind="paused", app="shop", handler="add", instance="a"}
        values: 0x29 1800x10
    promql_expr_test:
      - expr: count(ALERTS{alertname="SaferetryPartitionPaused", alertstate="firing"})
        eval_time: 31m
        exp_samples: [{value: 1}]

  - name: a fifth of a topic's messages fail, unlike a few of many or one on a quiet topic
    interval: 1m
    input_series:
      - series: saferetry_messages_total{kind="done", app="shop", topic="orders", instance="a"}
        values: 0+180x30
      - series: saferetry_messages_total{kind="skipped", app="shop", topic="orders", instance="a"}
        values: 0+60x30
      - series: saferetry_messages_total{kind="failed", app="shop", topic="orders", instance="b"}
        values: 0+60x30
      - series: saferetry_messages_total{kind="done", app="shop", topic="clicks", instance="a"}
        values: 0+6000x30
      - series: saferetry_messages_total{kind="failed", app="shop", topic="clicks", instance="a"}
        values: 0+60x30
      - series: saferetry_messages_total{kind="failed", app="shop", topic="refunds", instance="a"}
        values: 1x15 2x15
    promql_expr_test:
      - expr: count by (topic) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: [{labels: '{topic="orders"}', value: 1}]
    alert_rule_test:
      - alertname: SaferetryManyMessagesFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, app: shop, topic: orders}
            exp_annotations:
              summary: shop fails 20% of the messages of orders
              runbook: docs/runbook.md#saferetrymanymessagesfailing
