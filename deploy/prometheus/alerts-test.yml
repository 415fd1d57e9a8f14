# promtool test rules alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 10s
tests:
  - interval: 10s
    input_series:
      - {series: 'milonga_sequencer_serving{server="sequencer-1"}', values: "1x30 0x30"}
      - {series: 'milonga_sequencer_serving{server="sequencer-2"}', values: "0x60"}
      - {series: 'milonga_cluster_issues{instance="a",code="disk-full"}', values: "0x30 1x30"}
      - {series: 'milonga_certificate_expiry_timestamp_seconds{name="unit-1"}', values: "864000x60"}
      - {series: 'milonga_certificate_expiry_timestamp_seconds{name="unit-2"}', values: "8640000x60"}
      - {series: 'milonga_certificate_notice_seconds{name="unit-1"}', values: "1209600x60"}
      - {series: 'milonga_certificate_notice_seconds{name="unit-2"}', values: "1209600x60"}
      - {series: 'milonga_certificate_expiry_timestamp_seconds{name="short-lived"}', values: "86400x60"}
      - {series: 'milonga_certificate_notice_seconds{name="short-lived"}', values: "28800x60"}
    alert_rule_test:
      - {eval_time: 4m, alertname: MilongaNoSequencer, exp_alerts: []}
      - &no_sequencer
        eval_time: 8m
        alertname: MilongaNoSequencer
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "no sequencer issues positions: appends are blocked"
              fix: "`milonga cluster status`, then `milonga cluster rebuild-sequencer` (no-end)"
      - {eval_time: 4m, alertname: MilongaDataIssue, exp_alerts: []}
      - eval_time: 8m
        alertname: MilongaDataIssue
        exp_alerts:
          - exp_labels: {severity: critical, code: disk-full}
            exp_annotations:
              summary: "records are refused, missing or in conflict: disk-full"
              fix: "`milonga cluster status`"
      - eval_time: 4m
        alertname: MilongaCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, name: unit-1}
            exp_annotations:
              summary: "the certificate of unit-1 expires in 9d 23h 56m 0s"
              fix: "`milonga certs issue --force`, then replace the files: they are reloaded without a restart"
  # Errors that last are reported, those of a failover are not.
  - interval: 10s
    input_series:
      - {series: 'milonga_client_failed_appends_total{instance="kafka"}', values: "0+1x60"}
      - {series: 'milonga_etcd_request_duration_seconds_count{instance="etcd",code="Unavailable"}', values: "0+1x60"}
      - {series: 'milonga_client_failed_appends_total{instance="failover"}', values: "0x5 50x55"}
    alert_rule_test:
      - eval_time: 7m
        alertname: MilongaClientFails
        exp_alerts:
          - exp_labels: {severity: warning, instance: etcd}
            exp_annotations:
              summary: "requests of etcd keep failing"
              fix: &fails "`milonga cluster status`; if that shows no issue, check this process's log, network and certificate"
          - exp_labels: {severity: warning, instance: kafka}
            exp_annotations: {summary: "requests of kafka keep failing", fix: *fails}
  # A process that is down exports nothing.
  - interval: 10s
    input_series:
      - {series: 'up{job="milonga-clients",instance="a"}', values: "0x60"}
      - {series: 'milonga_sequencer_serving{server="sequencer-1"}', values: "1x30 stale"}
      - {series: 'milonga_cluster_available{instance="a"}', values: "0x30 stale"}
      - {series: 'milonga_cluster_available{instance="b"}', values: "1x30 stale"}
    alert_rule_test:
      - *no_sequencer
      - {eval_time: 4m, alertname: MilongaUnavailable, exp_alerts: []}
      - eval_time: 8m
        alertname: MilongaUnavailable
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "the log takes no appends, or no caretaker can tell"
              fix: "`milonga cluster status`"
      - eval_time: 4m
        alertname: MilongaClientSilent
        exp_alerts:
          - exp_labels: {severity: warning, job: milonga-clients, instance: a}
            exp_annotations:
              summary: "the front end, mirror or backup at a does not answer"
              fix: "start it, or read its log"
  # A removed unit keeps its term and its failed disk.
  - interval: 1m
    input_series:
      - {series: 'milonga_term{job="milonga",server="unit-1"}', values: "3x20 4+2x10 24x30"}
      - {series: 'milonga_term{job="milonga",server="unit-2"}', values: "3x60"}
      - {series: 'milonga_logunit_writes_total{server="unit-2",result="failed"}', values: "0x20 1x40"}
    alert_rule_test:
      - eval_time: 31m
        alertname: MilongaTermsKeepChanging
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "more than 10 terms began in 15 minutes"
              fix: "`milonga cluster layouts` shows their authors and reasons"
      - {eval_time: 55m, alertname: MilongaTermsKeepChanging, exp_alerts: []}
      - eval_time: 55m
        alertname: MilongaDiskFailed
        exp_alerts:
          - exp_labels: {severity: critical, server: unit-2, result: failed}
            exp_annotations:
              summary: "a write or sync of unit-2 failed"
              fix: "check the disk, then restart it; or `milonga cluster remove unit NAME --now` (disk-failed)"
  # `busy` has a steady lag, and `stuck` a growing one that moves to another machine.
  - interval: 1m
    input_series:
      - {series: 'milonga_kafka_group_lag{instance="a",group="busy"}', values: "5000x60"}
      - {series: 'milonga_kafka_group_lag{instance="a",group="stuck"}', values: "0+500x30 stale"}
      - {series: 'milonga_kafka_group_lag{instance="b",group="stuck"}', values: "_x32 16000+500x28"}
      - {series: 'milonga_kafka_topic_errors_total{topic="t",direction="in",code="10"}', values: "0+5x60"}
      - {series: 'milonga_kafka_topic_errors_total{topic="t",direction="in",code="7"}', values: "0x35 90x25"}
      - {series: 'milonga_kafka_feed_delay_seconds{topic="slow"}', values: "120x60"}
      - {series: 'milonga_kafka_feed_delay_seconds{topic="quick"}', values: "0.01x60"}
    alert_rule_test:
      - eval_time: 40m
        alertname: MilongaGroupFallsBehind
        exp_alerts:
          - exp_labels: {severity: warning, group: stuck}
            exp_annotations:
              summary: "the group stuck is more than 1,000 records behind, and its lag keeps growing"
              fix: "`milonga group show` lists its members and partitions; start more consumers, or delete the group"
      - eval_time: 40m
        alertname: MilongaTopicRefusesRecords
        exp_alerts:
          - exp_labels: {severity: warning, topic: t, code: "10"}
            exp_annotations:
              summary: "writes to t keep failing with Kafka's error 10"
              fix: "read the logs of its producers; for the errors 29 and 53, the audit log names the user"
      - eval_time: 40m
        alertname: MilongaFeedBehind
        exp_alerts:
          - exp_labels: {severity: warning, topic: slow}
            exp_annotations:
              summary: "the change feed slow is 2m 0s behind its source"
              fix: "`milonga cluster status`; if that shows no issue, look for `change feed` in the logs of the machines"
  # A machine without an archive exports 0, and one that has just started an older lag.
  - interval: 1m
    input_series:
      - {series: 'milonga_archive_lag_seconds{instance="a"}', values: "5x20 65+60x20"}
      - {series: 'milonga_archive_lag_seconds{instance="b"}', values: "3000x41"}
      - {series: 'milonga_archive_lag_seconds{instance="c"}', values: "0x41"}
    alert_rule_test:
      - eval_time: 20m
        alertname: MilongaArchiveBehind
      - eval_time: 35m
        alertname: MilongaArchiveBehind
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the archive is 15m 5s behind"
              fix: "`milonga archive status` has the reason; check the store"
