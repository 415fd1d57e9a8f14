# Alerts on failures that a cluster cannot repair by itself, or repairs again and again. See also
# docs/monitoring.md.
groups:
  - name: milonga
    rules:
      # The first three need a caretaker: each exports what `milonga cluster status` prints.
      - alert: MilongaUnavailable
        expr: (max(milonga_cluster_available) or vector(0)) < 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the log takes no appends, or no caretaker can tell"
          fix: "`milonga cluster status`"
      - alert: MilongaDataIssue
        expr: max by (code) (milonga_cluster_issues{code=~"disk-full|diverged|lost|other-history|set-aside|unreachable"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "records are refused, missing or in conflict: {{ $labels.code }}"
          fix: "`milonga cluster status`"
      - alert: MilongaIssue
        expr: max by (code) (milonga_cluster_issues{code!~"disk-full|diverged|lost|other-history|set-aside|unreachable|silent"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a caretaker has not repaired this for 15 minutes: {{ $labels.code }}"
          fix: "`milonga cluster status`; if that shows no issue, check `layout` and `caretaker-cert` of the layout servers"
      - alert: MilongaSilent
        expr: up{job="milonga"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          fix: "`milonga cluster status` says what to do without it (silent)"
      - alert: MilongaClientSilent
        expr: up{job="milonga-clients"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the front end, mirror or backup at {{ $labels.instance }} does not answer"
          fix: "start it, or read its log"
      - alert: MilongaClientFails
        # A failover causes errors for less than the range of the rate.
        expr: |
          sum by (instance) (rate(milonga_client_failed_appends_total[2m])) > 0
          or sum by (instance) (rate(milonga_etcd_request_duration_seconds_count{code="Unavailable"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "requests of {{ $labels.instance }} keep failing"
          fix: "`milonga cluster status`; if that shows no issue, check this process's log, network and certificate"
      - alert: MilongaNoSequencer
        # A sum over no series is empty, not 0.
        expr: (sum(milonga_sequencer_serving) or vector(0)) < 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "no sequencer issues positions: appends are blocked"
          fix: "`milonga cluster status`, then `milonga cluster rebuild-sequencer` (no-end)"
      - alert: MilongaTermsKeepChanging
        expr: max(milonga_term{job="milonga"}) - max(milonga_term{job="milonga"} offset 15m) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "more than 10 terms began in 15 minutes"
          fix: "`milonga cluster layouts` shows their authors and reasons"
      - alert: MilongaDiskFailed
        # The unit stays failed until a restart, which resets the counter.
        expr: milonga_logunit_writes_total{result="failed"} > 0
        labels: {severity: critical}
        annotations:
          summary: "a write or sync of {{ $labels.server }} failed"
          fix: "check the disk, then restart it; or `milonga cluster remove unit NAME --now` (disk-failed)"
      - alert: MilongaSlowDisk
        expr: histogram_quantile(0.99, sum by (server, le) (rate(milonga_logunit_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the commits of {{ $labels.server }} take more than 100 ms, and delay every write to its chain"
          fix: "check for other load on the disk, or `milonga cluster replace`"
      - alert: MilongaWritersDie
        expr: sum(rate(milonga_client_holes_filled_total[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} holes a second are filled because their writers failed"
          fix: "look for clients that crash or stall during appends"
      - alert: MilongaBehind
        expr: milonga_client_playback_lag_positions > 1e6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "objects of {{ $labels.instance }} are {{ $value | humanize }} positions behind the log"
          fix: "give the process more CPU time, or let its objects start from snapshots (`milonga kv snapshot`)"
      - alert: MilongaGroupFallsBehind
        # The averages bridge the gap while another machine takes partitions over. An abandoned
        # group fires, too, as long as its topics get records.
        expr: |
          avg_over_time((sum by (group) (milonga_kafka_group_lag))[5m:30s]) > 1000
          and avg_over_time((sum by (group) (milonga_kafka_group_lag))[5m:30s])
            > avg_over_time((sum by (group) (milonga_kafka_group_lag))[5m:30s] offset 10m)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the group {{ $labels.group }} is more than 1,000 records behind, and its lag keeps growing"
          fix: "`milonga group show` lists its members and partitions; start more consumers, or delete the group"
      - alert: MilongaTopicRefusesRecords
        # A failover causes errors for less than the range of the rate.
        expr: sum by (topic, code) (rate(milonga_kafka_topic_errors_total{direction="in"}[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "writes to {{ $labels.topic }} keep failing with Kafka's error {{ $labels.code }}"
          fix: "read the logs of its producers; for the errors 29 and 53, the audit log names the user"
      - alert: MilongaFeedBehind
        expr: max by (topic) (milonga_kafka_feed_delay_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the change feed {{ $labels.topic }} is {{ $value | humanizeDuration }} behind its source"
          fix: "`milonga cluster status`; if that shows no issue, look for `change feed` in the logs of the machines"
      - alert: MilongaMirrorBehind
        expr: milonga_mirror_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the mirror kept by {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"
          fix: "check the log of `milonga cluster mirror`, and the network between the clusters"
      - alert: MilongaBackupBehind
        expr: milonga_backup_lag_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the backup kept by {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"
          fix: "read the log of `milonga cluster backup --follow`, and check its store"
      - alert: MilongaBackupDamaged
        expr: milonga_backup_irreparable_chunks > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the backup kept by {{ $labels.instance }} has lost records that the log has trimmed"
          fix: "check its store; `milonga inspect` names the chunks, which only earlier moments need"
      - alert: MilongaArchiveBehind
        # A machine that has just started may know only an older state.
        expr: min(milonga_archive_lag_seconds > 0) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the archive is {{ $value | humanizeDuration }} behind"
          fix: "`milonga archive status` has the reason; check the store"
      - alert: MilongaRetentionBlocked
        expr: max(milonga_retention_blocked) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the log keeps growing, since records that its retention releases are still needed"
          fix: "`milonga cluster status` names the cursor that needs them (trim-blocked)"
      - alert: MilongaEtcdQuota
        expr: milonga_etcd_quota_used_ratio > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the etcd keys of {{ $labels.instance }} use {{ $value | humanizePercentage }} of their quota"
          fix: "`etcdctl compact`, or start the front ends with `--keep-history` or a higher `--quota`"
      - alert: MilongaCertificateEnds
        expr: milonga_certificate_expiry_timestamp_seconds - time() < milonga_certificate_notice_seconds
        labels: {severity: warning}
        annotations:
          summary: "the certificate of {{ $labels.name }} expires in {{ $value | humanizeDuration }}"
          fix: "`milonga certs issue --force`, then replace the files: they are reloaded without a restart"
