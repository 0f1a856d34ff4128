# For `promtool test rules`. Each alert is silent at one time, and fires at a later one.
rule_files: [../../deploy/monitoring/alerts.yml]
evaluation_interval: 30s
tests:
  - name: MnemeProcessDown
    interval: 1m
    input_series:
      - {series: 'up{job="mneme",instance="n1"}', values: 1x9 0x20}
      - {series: 'up{job="other",instance="x"}', values: 0x30}
    alert_rule_test:
      - {alertname: MnemeProcessDown, eval_time: 9m}
      - alertname: MnemeProcessDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: warning}
            exp_annotations:
              summary: "n1 does not answer scrapes"
              runbook_url: docs/runbook.md#mnemeprocessdown
  - name: MnemeCatalogueHasNoLeader
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m1"}', values: 1x9 0x20}
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m2"}', values: 0x30}
    alert_rule_test:
      - {alertname: MnemeCatalogueHasNoLeader, eval_time: 9m}
      - alertname: MnemeCatalogueHasNoLeader
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, severity: critical}
            exp_annotations:
              summary: "The catalogue has no leader, so mutable tables do not serve"
              runbook_url: docs/runbook.md#mnemecataloguehasnoleader
  - name: MnemeCatalogueElections
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_raft_term{job="mneme",instance="m1"}', values: 1+1x20}
    alert_rule_test:
      - {alertname: MnemeCatalogueElections, eval_time: 4m}
      - alertname: MnemeCatalogueElections
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: mneme, severity: warning}
            exp_annotations:
              summary: "The catalogue keeps electing new leaders"
              runbook_url: docs/runbook.md#mnemecatalogueelections
  - name: MnemeNodeDead
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m1"}', values: 1x60}
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m2"}', values: 0x60}
      - {series: 'mneme_catalogue_nodes{job="mneme",instance="m1",state="suspect"}', values: 0x9 1x20}
      - {series: 'mneme_catalogue_nodes{job="mneme",instance="m2",state="suspect"}', values: 3x30}
    alert_rule_test:
      - {alertname: MnemeNodeDead, eval_time: 9m}
      - alertname: MnemeNodeDead
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, severity: critical}
            exp_annotations:
              summary: "Storage nodes are dead: 1"
              runbook_url: docs/runbook.md#mnemenodedead
  - name: MnemeNodeWithoutLease
    interval: 1m
    input_series:
      - {series: 'mneme_lease_live{job="mneme",instance="n1"}', values: 1x9 0x20}
    alert_rule_test:
      - {alertname: MnemeNodeWithoutLease, eval_time: 10m}
      - alertname: MnemeNodeWithoutLease
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: critical}
            exp_annotations:
              summary: "n1 runs, but has no lease from the catalogue"
              runbook_url: docs/runbook.md#mnemenodewithoutlease
  - name: MnemeTableLost
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m1"}', values: 1x60}
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m2"}', values: 0x60}
      - {series: 'mneme_catalogue_tables{job="mneme",instance="m1",state="lost"}', values: 0x9 2x20}
    alert_rule_test:
      - {alertname: MnemeTableLost, eval_time: 9m}
      - alertname: MnemeTableLost
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, severity: critical}
            exp_annotations:
              summary: "Tables have lost rows and serve nothing: 2"
              runbook_url: docs/runbook.md#mnemetablelost
  - name: MnemeShardsWithoutPrimary
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m1"}', values: 1x60}
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m2"}', values: 0x60}
      - {series: 'mneme_catalogue_shards_without_primary{job="mneme",instance="m1"}', values: 0 4 0x7 4x20}
    alert_rule_test:
      - {alertname: MnemeShardsWithoutPrimary, eval_time: 2m}
      - alertname: MnemeShardsWithoutPrimary
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, severity: critical}
            exp_annotations:
              summary: "Shards wait for a primary: 4"
              runbook_url: docs/runbook.md#mnemeshardswithoutprimary
  - name: MnemeUnderReplicated
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m1"}', values: 1x60}
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m2"}', values: 0x60}
      - {series: 'mneme_catalogue_under_replicated_shards{job="mneme",instance="m1"}', values: 0 8x40}
    alert_rule_test:
      - {alertname: MnemeUnderReplicated, eval_time: 10m}
      - alertname: MnemeUnderReplicated
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: mneme, severity: warning}
            exp_annotations:
              summary: "Shards lack copies: 8"
              runbook_url: docs/runbook.md#mnemeunderreplicated
  - name: MnemeDiskFault
    interval: 1m
    input_series:
      - {series: 'mneme_disk_fault{job="mneme",instance="n1"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: MnemeDiskFault, eval_time: 9m}
      - alertname: MnemeDiskFault
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: critical}
            exp_annotations:
              summary: "The disk of n1 is full, has failed, or has damaged files"
              runbook_url: docs/runbook.md#mnemediskfault
  - name: MnemeNodeNeedsAttention
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_node_problems{job="mneme",instance="m1",node="n1",cause="disk_hung"}', values: _x10 1x20}
    alert_rule_test:
      - {alertname: MnemeNodeNeedsAttention, eval_time: 9m}
      - alertname: MnemeNodeNeedsAttention
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: mneme, node: n1, cause: disk_hung, severity: warning}
            exp_annotations:
              summary: "Node n1 needs attention: disk_hung"
              runbook_url: docs/runbook.md#mnemenodeneedsattention
  - name: MnemeDamagedFiles
    interval: 1m
    input_series:
      - {series: 'mneme_damaged_files{job="mneme",instance="n1"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: MnemeDamagedFiles, eval_time: 9m}
      - alertname: MnemeDamagedFiles
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: critical}
            exp_annotations:
              summary: "n1 has damaged files that it cannot write again"
              runbook_url: docs/runbook.md#mnemedamagedfiles
  - name: MnemeFilesRepaired
    interval: 1m
    input_series:
      - {series: 'mneme_scrub_repaired_files_total{job="mneme",instance="n1"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: MnemeFilesRepaired, eval_time: 9m}
      - alertname: MnemeFilesRepaired
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: warning}
            exp_annotations:
              summary: "n1 has found damaged files, and has written them again"
              runbook_url: docs/runbook.md#mnemefilesrepaired
  - name: MnemeDiskFillingUp
    interval: 1m
    input_series:
      - {series: 'mneme_disk_free_bytes{job="mneme",instance="n1"}', values: 2000x60 2000-10x120}
      - {series: 'mneme_log_bytes{job="mneme",instance="n1"}', values: 500x180}
      - {series: 'mneme_checkpoint_bytes{job="mneme",instance="n1"}', values: 1000x180}
    alert_rule_test:
      - {alertname: MnemeDiskFillingUp, eval_time: 60m}
      - alertname: MnemeDiskFillingUp
        eval_time: 160m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: warning}
            exp_annotations:
              summary: "The disk of n1 will be full within four hours"
              runbook_url: docs/runbook.md#mnemediskfillingup
  - name: MnemeMemoryNearlyFull
    interval: 1m
    input_series:
      - {series: 'mneme_pool_used_bytes{job="mneme",instance="n1",pool="0:dram"}', values: 80x9 95x20}
      - {series: 'mneme_pool_limit_bytes{job="mneme",instance="n1",pool="0:dram"}', values: 100x30}
    alert_rule_test:
      - {alertname: MnemeMemoryNearlyFull, eval_time: 15m}
      - alertname: MnemeMemoryNearlyFull
        eval_time: 21m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, pool: "0:dram", severity: warning}
            exp_annotations:
              summary: "Pool 0:dram of n1 is over 90 % full"
              runbook_url: docs/runbook.md#mnemememorynearlyfull
  - name: MnemeTenantNearQuota
    interval: 1m
    input_series:
      - {series: 'mneme_tenant_quota_used{job="mneme",instance="n1",tenant="red",quota="max-bytes"}', values: 80x9 95x20}
      - {series: 'mneme_tenant_quota_limit{job="mneme",instance="n1",tenant="red",quota="max-bytes"}', values: 100x30}
    alert_rule_test:
      - {alertname: MnemeTenantNearQuota, eval_time: 20m}
      - alertname: MnemeTenantNearQuota
        eval_time: 26m
        exp_alerts:
          - exp_labels: {job: mneme, tenant: red, quota: max-bytes, severity: warning}
            exp_annotations:
              summary: "Tenant red uses over 90 % of max-bytes"
              runbook_url: docs/runbook.md#mnemetenantnearquota
  - name: MnemeCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'mneme_cert_not_after_seconds{job="mneme",instance="n1"}', values: 2592600x40}
      - {series: 'mneme_catalogue_cert_not_after_seconds{job="mneme",instance="m1"}', values: 34000000x40}
    alert_rule_test:
      - {alertname: MnemeCertificateExpiring, eval_time: 10m}
      - alertname: MnemeCertificateExpiring
        eval_time: 25m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: warning}
            exp_annotations:
              summary: "The certificate of n1 expires within 30 days"
              runbook_url: docs/runbook.md#mnemecertificateexpiring
  - name: MnemeNonFinitePushes
    interval: 1m
    input_series:
      - {series: 'mneme_push_rejected_nonfinite_total{job="mneme",instance="n1"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: MnemeNonFinitePushes, eval_time: 9m}
      - alertname: MnemeNonFinitePushes
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, instance: n1, severity: warning}
            exp_annotations:
              summary: "n1 has refused pushes with NaN or infinity"
              runbook_url: docs/runbook.md#mnemenonfinitepushes
  - name: no member is scraped at all
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_leads{job="mneme",instance="m1"}', values: 1x9 stale}
      - {series: 'mneme_lease_live{job="mneme",instance="n1"}', values: 1x9 0x20}
    alert_rule_test:
      - {alertname: MnemeCatalogueHasNoLeader, eval_time: 9m}
      - alertname: MnemeCatalogueHasNoLeader
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: mneme, severity: critical}
            exp_annotations:
              summary: "The catalogue has no leader, so mutable tables do not serve"
              runbook_url: docs/runbook.md#mnemecataloguehasnoleader
  - name: MnemeMemberMissing
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_voters{job="mneme",instance="m1"}', values: 3x30}
      - {series: 'mneme_catalogue_voters{job="mneme",instance="m2"}', values: 3x30}
      - {series: 'mneme_catalogue_voters_answering{job="mneme",instance="m1"}', values: 3x9 2x20}
    alert_rule_test:
      - {alertname: MnemeMemberMissing, eval_time: 13m}
      - alertname: MnemeMemberMissing
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: mneme, severity: warning}
            exp_annotations:
              summary: "Members of the catalogue do not answer its leader: 1"
              runbook_url: docs/runbook.md#mnememembermissing
  - name: MnemeMemberUnhealthy
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_members_unhealthy{job="mneme",instance="m1"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: MnemeMemberUnhealthy, eval_time: 13m}
      - alertname: MnemeMemberUnhealthy
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: mneme, severity: warning}
            exp_annotations:
              summary: "Members of the catalogue are silent, behind or on a sick disk: 1"
              runbook_url: docs/runbook.md#mnemememberunhealthy
  - name: MnemeBackupOverdue
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_backup_age_seconds{job="mneme",instance="m1"}', values: 129000+60x30}
      - {series: 'mneme_catalogue_snapshot_age_seconds{job="mneme",instance="m1",tenant="a",table="t"}', values: 129000+60x30}
    alert_rule_test:
      - {alertname: MnemeBackupOverdue, eval_time: 9m}
      - {alertname: MnemeTableNotBackedUp, eval_time: 20m}
      - alertname: MnemeBackupOverdue
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: mneme, severity: warning}
            exp_annotations:
              summary: "No backup has been completed for 1d 12h 10m 0s"
              runbook_url: docs/runbook.md#mnemebackupoverdue
  - name: MnemeTableNotBackedUp
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_backup_age_seconds{job="mneme",instance="m1"}', values: 0+60x30}
      - {series: 'mneme_catalogue_snapshot_age_seconds{job="mneme",instance="m1",tenant="a",table="new"}', values: 0+60x30}
      - {series: 'mneme_catalogue_snapshot_age_seconds{job="mneme",instance="m1",tenant="a",table="old"}', values: 129000+60x30}
      - {series: 'mneme_catalogue_backup_left_out{job="mneme",instance="m1",tenant="b",table="never"}', values: _x10 1x20}
      # This cluster has no backups, and once took a snapshot by hand.
      - {series: 'mneme_catalogue_snapshot_age_seconds{job="mneme-2",instance="x",tenant="a",table="t"}', values: 999999x30}
    alert_rule_test:
      - {alertname: MnemeTableNotBackedUp, eval_time: 9m}
      - {alertname: MnemeBackupOverdue, eval_time: 20m}
      - alertname: MnemeTableNotBackedUp
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: mneme, tenant: a, table: old, severity: warning}
            exp_annotations:
              summary: "Backups miss table a/old"
              runbook_url: docs/runbook.md#mnemetablenotbackedup
          - exp_labels: {job: mneme, tenant: b, table: never, severity: warning}
            exp_annotations:
              summary: "Backups miss table b/never"
              runbook_url: docs/runbook.md#mnemetablenotbackedup
  - name: MnemeLabelStale
    interval: 1m
    input_series:
      - {series: 'mneme_catalogue_version_age_seconds{job="mneme",instance="m1",tenant="a",bundle="old",label="live"}', values: 172200+60x30}
      - {series: 'mneme_catalogue_version_age_seconds{job="mneme",instance="m1",tenant="a",bundle="new",label="live"}', values: 0+60x30}
      - {series: 'mneme_catalogue_version_age_seconds{job="mneme",instance="m1",tenant="a",bundle="new",label="previous"}', values: 999999x30}
    alert_rule_test:
      - {alertname: MnemeLabelStale, eval_time: 9m}
      - alertname: MnemeLabelStale
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: mneme, tenant: a, bundle: old, severity: warning}
            exp_annotations:
              summary: "The live version of bundle a/old is 2d 0h 10m 0s old"
              runbook_url: docs/runbook.md#mnemelabelstale
