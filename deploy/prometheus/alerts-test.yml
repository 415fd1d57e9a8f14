# promtool test rules alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 10s
tests:
  - interval: 10s
    input_series:
      - {series: 'milonga_sequencer_serving{server="sequencer-1"}', values: "1x30 0x30"}
      - {series: 'milonga_sequencer_serving{server="sequencer-2"}', values: "0x60"}
      - {series: 'milonga_logunit_writes_total{server="unit-1",result="full"}', values: "0x30 1+1x30"}
      - {series: 'milonga_certificate_expiry_timestamp_seconds{name="unit-1"}', values: "864000x60"}
      - {series: 'milonga_certificate_expiry_timestamp_seconds{name="unit-2"}', values: "8640000x60"}
      - {series: 'milonga_term{job="milonga",server="unit-1"}', values: "3x30 4+1x30"}
    alert_rule_test:
      - {eval_time: 4m, alertname: MilongaNoSequencer, exp_alerts: []}
      - eval_time: 8m
        alertname: MilongaNoSequencer
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "no sequencer issues positions: appends are blocked"
              fix: "`milonga cluster status`, then `milonga cluster rebuild-sequencer` (no-end)"
      - {eval_time: 4m, alertname: MilongaDiskFull, exp_alerts: []}
      - eval_time: 8m
        alertname: MilongaDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, server: unit-1, result: full}
            exp_annotations:
              summary: "unit-1 refuses new records: its disk is full"
              fix: "`milonga log trim`, or more space (disk-full)"
      - eval_time: 4m
        alertname: MilongaCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, name: unit-1}
            exp_annotations:
              summary: "the certificate of unit-1 expires in 9d 23h 56m 0s"
              fix: "`milonga certs issue --force`, then replace the files: they are reloaded without a restart"
      - {eval_time: 5m, alertname: MilongaTermsKeepChanging, exp_alerts: []}
      - eval_time: 9m50s
        alertname: MilongaTermsKeepChanging
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "more than 10 terms began in 15 minutes"
              fix: "`milonga cluster layouts` shows their authors and reasons"
  # Servers that are down export nothing: first those of one machine, then of a second.
  - interval: 10s
    input_series:
      - {series: 'up{job="milonga",instance="10.0.0.1:9701"}', values: "0x60"}
      - {series: 'up{job="milonga",instance="10.0.0.1:9711"}', values: "0x60"}
      - {series: 'up{job="milonga",instance="10.0.0.2:9711"}', values: "1x30 0x30"}
      - {series: 'milonga_sequencer_serving{server="sequencer-2"}', values: "1x30 stale"}
    alert_rule_test:
      - {eval_time: 4m, alertname: MilongaNoSequencer, exp_alerts: []}
      - eval_time: 8m
        alertname: MilongaNoSequencer
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "no sequencer issues positions: appends are blocked"
              fix: "`milonga cluster status`, then `milonga cluster rebuild-sequencer` (no-end)"
      - {eval_time: 4m, alertname: MilongaMachinesSilent, exp_alerts: []}
      - eval_time: 8m
        alertname: MilongaMachinesSilent
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "servers on 2 machines do not answer: the log may have stopped"
              fix: "`milonga cluster status` (no-majority, chain-down, waits, short-chain)"
  - interval: 10s
    input_series:
      - {series: 'up{job="milonga-clients",instance="10.0.0.1:9741"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 4m
        alertname: MilongaClientSilent
        exp_alerts:
          - exp_labels: {severity: warning, job: milonga-clients, instance: "10.0.0.1:9741"}
            exp_annotations:
              summary: "the front end or mirror at 10.0.0.1:9741 does not answer"
              fix: "start it, or read its log"
