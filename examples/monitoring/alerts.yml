# Alert rules for Prometheus, which reads the metrics of "ruststream serve".
groups:
  - name: ruststream
    rules:
      # This includes the states failing, stalled, unserved and locked, and unknown if the tasks cannot be counted.
      - alert: SubscriptionCannotDeliver
        expr: ruststream_healthy == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subscription }} cannot deliver, or its state is unknown"
          description: "The columns state, explanation and last_error of ruststream.status say why."

      - alert: SubscriptionIsBehind
        expr: ruststream_behind == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Due tasks of {{ $labels.subscription }} wait longer than max_wait"
          description: "The explanation in ruststream.status says what to do."

      - alert: SubscriptionIsDegraded
        expr: ruststream_degraded == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A task of {{ $labels.subscription }} is dead or keeps failing"
          description: "ruststream.status names it. Fix the cause, then redrive or cancel it."

      # Views, paused subscriptions and those without workers never have the state behind.  A queue that runs a task
      # can have it, and its oldest task may be the running one.
      - alert: TasksWaitTooLong
        expr: >
          ruststream_oldest_task_seconds > ruststream_max_wait_seconds
          and ignoring (state) ruststream_tasks{state="ready"} > 0
          unless ignoring (state) ruststream_tasks{state="running", queue!=""} > 0
          unless ruststream_behind == 1
          unless ruststream_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A task of {{ $labels.subscription }} has been due for {{ $value | humanizeDuration }}"
          description: "Ask ruststream.why what the task waits for."

      # The rules above need the age of a task.  This rule also notices missing workers if a queue has no time columns.
      # A listed worker may rest for longer than ten minutes, which ruststream_max_wait_seconds includes.
      - alert: NoProgress
        expr: >
          ruststream_tasks{state="ready"} > 0
          unless ignoring (state, outcome) increase(ruststream_deliveries_total[10m]) > 0
          unless ignoring (state) ruststream_oldest_task_seconds
          unless ignoring (state) ruststream_healthy == 0
          unless ignoring (state) (ruststream_max_wait_seconds > 600 and ruststream_workers > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subscription }} has due tasks, but delivers none"
          description: "Check that its workers are running, and that it is not paused."

      - alert: QueueHasNoSubscription
        expr: sum without (state) (ruststream_unsubscribed_tasks) > 0 or ruststream_uncounted_queue == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has no subscription"
          description: "It has tasks, or they cannot be counted. Subscribe to the queue, or cancel its tasks."

      - alert: GroupHasNoSubscription
        expr: >
          ruststream_unsubscribed_group == 1
          unless ignoring (group, state) ruststream_unsubscribed_tasks
          unless ignoring (group) ruststream_uncounted_queue
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.queue }} has due tasks, but no subscription"
          description: "Subscribe to the group, or fix its name in the publisher and in the tasks."

      - alert: RuststreamServeIsDown
        expr: up{job="ruststream"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "ruststream serve does not answer"
