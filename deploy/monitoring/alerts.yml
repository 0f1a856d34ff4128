# Alerts for mneme. Each cluster is one job, whose name contains "mneme". Put the address of your
# copy of the documentation in front of each `runbook_url`.
groups:
  - name: mneme
    rules:
      - alert: MnemeProcessDown
        expr: up{job=~".*mneme.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes"
          runbook_url: docs/runbook.md#mnemeprocessdown
      - alert: MnemeCatalogueHasNoLeader
        expr: |
          max by (job) (mneme_catalogue_leads) == 0
          or (max by (job) (mneme_lease_live) == 0 unless max by (job) (mneme_catalogue_leads))
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The catalogue has no leader, so mutable tables do not serve"
          runbook_url: docs/runbook.md#mnemecataloguehasnoleader
      - alert: MnemeCatalogueElections
        expr: max by (job) (changes(mneme_catalogue_raft_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "The catalogue keeps electing new leaders"
          runbook_url: docs/runbook.md#mnemecatalogueelections
      - alert: MnemeMemberMissing
        expr: max by (job) (mneme_catalogue_voters - mneme_catalogue_voters_answering) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Members of the catalogue do not answer its leader: {{ $value }}"
          runbook_url: docs/runbook.md#mnememembermissing
      - alert: MnemeMemberUnhealthy
        expr: max by (job) (mneme_catalogue_members_unhealthy) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Members of the catalogue are silent, behind or on a sick disk: {{ $value }}"
          runbook_url: docs/runbook.md#mnemememberunhealthy
      - alert: MnemeNodeDead
        expr: |
          max by (job) (
            mneme_catalogue_nodes{state="suspect"} and on (job, instance) mneme_catalogue_leads == 1
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Storage nodes are dead: {{ $value }}"
          runbook_url: docs/runbook.md#mnemenodedead
      - alert: MnemeNodeWithoutLease
        expr: mneme_lease_live == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs, but has no lease from the catalogue"
          runbook_url: docs/runbook.md#mnemenodewithoutlease
      - alert: MnemeTableLost
        expr: |
          max by (job) (
            mneme_catalogue_tables{state="lost"} and on (job, instance) mneme_catalogue_leads == 1
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Tables have lost rows and serve nothing: {{ $value }}"
          runbook_url: docs/runbook.md#mnemetablelost
      - alert: MnemeShardsWithoutPrimary
        expr: |
          max by (job) (
            mneme_catalogue_shards_without_primary and on (job, instance) mneme_catalogue_leads == 1
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shards wait for a primary: {{ $value }}"
          runbook_url: docs/runbook.md#mnemeshardswithoutprimary
      - alert: MnemeUnderReplicated
        expr: |
          max by (job) (
            mneme_catalogue_under_replicated_shards and on (job, instance) mneme_catalogue_leads == 1
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Shards lack copies: {{ $value }}"
          runbook_url: docs/runbook.md#mnemeunderreplicated
      - alert: MnemeDiskFault
        expr: mneme_disk_fault == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, has failed, or has damaged files"
          runbook_url: docs/runbook.md#mnemediskfault
      - alert: MnemeNodeNeedsAttention
        expr: max by (job, node, cause) (mneme_catalogue_node_problems) == 1
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} needs attention: {{ $labels.cause }}"
          runbook_url: docs/runbook.md#mnemenodeneedsattention
      - alert: MnemeDamagedFiles
        expr: mneme_damaged_files > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damaged files that it cannot write again"
          runbook_url: docs/runbook.md#mnemedamagedfiles
      - alert: MnemeFilesRepaired
        expr: increase(mneme_scrub_repaired_files_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged files, and has written them again"
          runbook_url: docs/runbook.md#mnemefilesrepaired
      - alert: MnemeDiskFillingUp
        expr: |
          predict_linear(mneme_disk_free_bytes[1h], 4 * 3600) < 0
          and mneme_disk_free_bytes < 2 * (mneme_log_bytes + mneme_checkpoint_bytes)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within four hours"
          runbook_url: docs/runbook.md#mnemediskfillingup
      - alert: MnemeMemoryNearlyFull
        expr: mneme_pool_used_bytes / mneme_pool_limit_bytes > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.instance }} is over 90 % full"
          runbook_url: docs/runbook.md#mnemememorynearlyfull
      - alert: MnemeTenantNearQuota
        expr: max by (job, tenant, quota) (mneme_tenant_quota_used / mneme_tenant_quota_limit{quota="max-bytes"}) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Tenant {{ $labels.tenant }} uses over 90 % of {{ $labels.quota }}"
          runbook_url: docs/runbook.md#mnemetenantnearquota
      # Both are silent until an admin has run `snapshot create --all`, and expect that daily. An age
      # counts from the start of a snapshot, so 36 hours leave 12 for a run.
      - alert: MnemeBackupOverdue
        expr: max by (job) (mneme_catalogue_backup_age_seconds) > 36 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No backup has been completed for {{ $value | humanizeDuration }}"
          runbook_url: docs/runbook.md#mnemebackupoverdue
      - alert: MnemeTableNotBackedUp
        expr: |
          max by (job, tenant, table) (
            mneme_catalogue_backup_left_out or mneme_catalogue_snapshot_age_seconds > 36 * 3600
          )
          and on (job) mneme_catalogue_backup_age_seconds <= 36 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Backups miss table {{ $labels.tenant }}/{{ $labels.table }}"
          runbook_url: docs/runbook.md#mnemetablenotbackedup
      # It expects a new model daily. An age counts from the version's commit.
      - alert: MnemeLabelStale
        expr: max by (job, tenant, bundle) (mneme_catalogue_version_age_seconds{label="live"}) > 48 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The live version of bundle {{ $labels.tenant }}/{{ $labels.bundle }} is {{ $value | humanizeDuration }} old"
          runbook_url: docs/runbook.md#mnemelabelstale
      - alert: MnemeCertificateExpiring
        expr: (mneme_cert_not_after_seconds or mneme_catalogue_cert_not_after_seconds) - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days"
          runbook_url: docs/runbook.md#mnemecertificateexpiring
      - alert: MnemeNonFinitePushes
        expr: increase(mneme_push_rejected_nonfinite_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused pushes with NaN or infinity"
          runbook_url: docs/runbook.md#mnemenonfinitepushes
