# Alert rules for Prometheus; docs/monitoring.md explains the metrics and how to scrape them.
groups:
  - name: greedw
    rules:
      - alert: GreedwDown
        expr: up{job="greedw"} == 0
        for: 2m
        annotations:
          summary: "greedwd on {{ $labels.instance }} is not responding."
      - alert: GreedwStandsStill
        expr: greedw_status_age_seconds > 30
        annotations:
          summary: "greedwd on {{ $labels.instance }} is running but stalled. Check its log."
      - alert: GreedwFrozen
        expr: greedw_frozen == 1
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} has no quorum. Run greedw status on it to list the missing members."
      - alert: GreedwMemberMissing
        expr: sum by (instance) (greedw_members{state!~"alive|leaving"}) > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} missing members."
      - alert: GreedwNoRounds
        expr: greedw_job_running == 1 and rate(greedw_rounds_total[10m]) == 0
        for: 10m
        annotations:
          summary: "The job on {{ $labels.instance }} has completed no round for 10 minutes."
      - alert: GreedwCheckpointsFail
        expr: greedw_checkpoint_failing == 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot write checkpoints. Run greedw doctor on it for the cause."
      - alert: GreedwWorkerKeepsDying
        expr: increase(greedw_worker_losses_total[1h]) > 2
        annotations:
          summary: "The worker on {{ $labels.instance }} keeps crashing. Run greedw events on that machine for the cause."
