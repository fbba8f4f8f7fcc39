# For "promtool test rules": after half an hour, each situation fires the right alert, and no other.
rule_files: [../../examples/monitoring/alerts.yml]
tests:
  - name: a stalled queue only pages
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '0x30'}
      - {series: 'ruststream_behind{subscription="s"}', values: '0x30'}
      - {series: 'ruststream_oldest_task_seconds{subscription="s"}', values: '900x30'}
      - {series: 'ruststream_max_wait_seconds{subscription="s"}', values: '300x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="SubscriptionCannotDeliver", severity="critical"}', value: 1}]

  - name: a short outage is quiet
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x28 0 0'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  - name: a backlog warns once
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_behind{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_oldest_task_seconds{subscription="s"}', values: '900x30'}
      - {series: 'ruststream_max_wait_seconds{subscription="s"}', values: '300x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="SubscriptionIsBehind", severity="warning"}', value: 1}]

  - name: a dead task only warns
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_degraded{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '0x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="SubscriptionIsDegraded", severity="warning"}', value: 1}]

  - name: a backfill within its max_wait is quiet
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_behind{subscription="s"}', values: '0x30'}
      - {series: 'ruststream_oldest_task_seconds{subscription="s"}', values: '900x30'}
      - {series: 'ruststream_max_wait_seconds{subscription="s"}', values: '10800x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  - name: a long task with no task behind it is quiet
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_behind{subscription="s"}', values: '0x30'}
      - {series: 'ruststream_oldest_task_seconds{subscription="s"}', values: '900x30'}
      - {series: 'ruststream_max_wait_seconds{subscription="s"}', values: '300x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '0x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  - name: a long task in a busy queue is quiet
    interval: 1m
    input_series:
      - {series: 'ruststream_oldest_task_seconds{subscription="s", queue="q"}', values: '900x30'}
      - {series: 'ruststream_max_wait_seconds{subscription="s", queue="q"}', values: '300x30'}
      - {series: 'ruststream_tasks{subscription="s", queue="q", state="ready"}', values: '5x30'}
      - {series: 'ruststream_tasks{subscription="s", queue="q", state="running"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  - name: a view that lags warns, also during a run
    interval: 1m
    input_series:
      - {series: 'ruststream_oldest_task_seconds{subscription="s"}', values: '900x30'}
      - {series: 'ruststream_max_wait_seconds{subscription="s"}', values: '300x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x30'}
      - {series: 'ruststream_tasks{subscription="s", state="running"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="TasksWaitTooLong", severity="warning"}', value: 1}]

  - name: a forgotten pause warns
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_behind{subscription="s"}', values: '0x30'}
      - {series: 'ruststream_oldest_task_seconds{subscription="s"}', values: '900x30'}
      - {series: 'ruststream_max_wait_seconds{subscription="s"}', values: '300x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="TasksWaitTooLong", severity="warning"}', value: 1}]

  - name: a table without times warns if nothing is delivered
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_deliveries_total{subscription="s", outcome="ack"}', values: '7x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="NoProgress", severity="warning"}', value: 1}]

  - name: a table without times is quiet while its worker rests, but not after that worker is gone
    interval: 1m
    input_series:
      - {series: 'ruststream_max_wait_seconds{subscription="s"}', values: '3900x60'}
      - {series: 'ruststream_workers{subscription="s"}', values: '1x30 0x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x60'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{alertname="NoProgress", severity="warning"}', value: 1}]

  - name: failures that a retry heals are quiet
    interval: 1m
    input_series:
      - {series: 'ruststream_healthy{subscription="s"}', values: '1x30'}
      - {series: 'ruststream_degraded{subscription="s"}', values: '0x30'}
      - {series: 'ruststream_deliveries_total{subscription="s", outcome="ack"}', values: '0+50x30'}
      - {series: 'ruststream_failures_total{subscription="s"}', values: '0+10x30'}
      - {series: 'ruststream_tasks{subscription="s", state="ready"}', values: '5x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  - name: a misspelled group warns
    interval: 1m
    input_series:
      - {series: 'ruststream_unsubscribed_group{queue="job", group="order-mail"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="GroupHasNoSubscription", severity="warning"}', value: 1}]

  - name: a queue without a subscription warns once, also if its tasks have groups or are not due yet
    interval: 1m
    input_series:
      - {series: 'ruststream_unsubscribed_tasks{queue="job", state="ready"}', values: '500x30'}
      - {series: 'ruststream_unsubscribed_tasks{queue="job", state="waiting"}', values: '1x30'}
      - {series: 'ruststream_unsubscribed_group{queue="job", group="mail"}', values: '1x30'}
      - {series: 'ruststream_unsubscribed_tasks{queue="later", state="ready"}', values: '0x30'}
      - {series: 'ruststream_unsubscribed_tasks{queue="later", state="waiting"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="QueueHasNoSubscription", severity="warning"}', value: 2}]

  - name: a queue without a subscription also warns once if its tasks cannot be counted
    interval: 1m
    input_series:
      - {series: 'ruststream_uncounted_queue{queue="job"}', values: '1x30'}
      - {series: 'ruststream_unsubscribed_group{queue="job", group="mail"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="QueueHasNoSubscription", severity="warning"}', value: 1}]

  - name: a console that does not answer warns
    interval: 1m
    input_series:
      - {series: 'up{job="ruststream"}', values: '0x30'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RuststreamServeIsDown", severity="warning"}', value: 1}]
