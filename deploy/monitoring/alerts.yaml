# Prometheus alert rules (docs/guides/setup/monitoring.md). Rules for roles that you do not scrape stay silent.
groups:
  - name: keyquorum-processes
    rules:
      - alert: KeyquorumProcessDown
        expr: up{job=~".*keyquorum.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The process does not answer. Read its log.
          manual: docs/guides/setup/deployment.md
      - alert: KeyquorumProcessVanished
        expr: >- # with service discovery, a lost pod is no target, so `up` ends instead of becoming 0
          group by (job, namespace, service) (max_over_time(up{job=~".*keyquorum.*"}[1d]))
          unless group by (job, namespace, service) (up)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No process of {{ $labels.job }} is left. If you removed it on purpose, this alert ends after a day.
          manual: docs/guides/setup/monitoring.md
      - alert: KeyquorumDiskFills
        expr: >- # less than 15 % is free, or half is used and the rest lasts less than a week at the last day's rate
          keyquorum_coordinator_disk_free < 0.15
          or (keyquorum_coordinator_disk_free < 0.5 and predict_linear(keyquorum_coordinator_disk_free[1d], 604800) < 0)
          or keyquorum_custodian_disk_free < 0.15
          or (keyquorum_custodian_disk_free < 0.5 and predict_linear(keyquorum_custodian_disk_free[1d], 604800) < 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk will soon be full, and this node then stops releasing keys. Enlarge it.
          manual: docs/guides/operator/capacity.md#disks
  - name: keyquorum-coordinator
    rules:
      - alert: KeyquorumDatabaseFails
        expr: min without (database) (keyquorum_coordinator_database_works) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The coordinator's database does not answer or accepts no writes, so no key can be released.
          manual: docs/guides/operator/status.md#if-the-database-or-the-store-fails
      - alert: KeyquorumStoreFails
        expr: keyquorum_coordinator_store_works == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The object store does not answer or accepts no writes, so jobs and data sets fail.
          manual: docs/guides/operator/status.md#if-the-database-or-the-store-fails
      - alert: KeyquorumClusterFailing
        expr: >- # the causes that have alerts of their own do not page twice
          keyquorum_coordinator_state{state="failing"} == 1
          unless on (job, instance) (keyquorum_coordinator_database_works == 0 or keyquorum_coordinator_store_works == 0)
          unless on (job, instance) (keyquorum_coordinator_key_losses_survivable < 0)
          unless on (job, instance) (keyquorum_coordinator_prospects{kind=~"key|data|grant|service", state="fails"} > 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Decryptions, pulls or jobs fail. The first line of keyquorum status names the cause.
          manual: docs/guides/operator/status.md
      - alert: KeyquorumEpochWithoutBackup
        expr: keyquorum_coordinator_epochs_without_backup > 0
        for: 26h # a daily backup has had its turn
        labels: {severity: warning}
        annotations:
          summary: No quorum of custodians has a backup of an epoch that is in use. keyquorum status names it.
          manual: docs/guides/custodian/backup.md
      - alert: KeyquorumCoordinatorWithoutBackup
        expr: keyquorum_coordinator_backup_time == 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: The coordinator has never been backed up.
          manual: docs/guides/recover.md#back-up-the-coordinator
      - alert: KeyquorumKeyHasNoQuorum
        expr: keyquorum_coordinator_key_losses_survivable < 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Key {{ $labels.key }} has no quorum, so its jobs cannot run.
          manual: docs/guides/incidents/custodian-loss.md
      - alert: KeyquorumKeySurvivesNoLoss
        expr: keyquorum_coordinator_key_losses_survivable == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Key {{ $labels.key }} cannot lose another custodian.
          manual: docs/guides/incidents/custodian-loss.md
      - alert: KeyquorumCustodianUnreachable
        expr: keyquorum_coordinator_custodian_reachable == 0 or keyquorum_coordinator_custodian_circuit > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The coordinator gets no answers from {{ $labels.custodian }}.
          manual: docs/guides/incidents/custodian-loss.md
      - alert: KeyquorumReleasesFail
        expr: increase(keyquorum_coordinator_release_outages_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Releases failed because too few custodians answered. Run keyquorum status.
          manual: docs/guides/coordinator/coordinator.md#cluster-status
      - alert: KeyquorumLedgerStandsStill
        expr: time() - keyquorum_coordinator_ledger_checkpoint_time > 600 and ignoring(state) keyquorum_coordinator_jobs{state="running"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Jobs run, but the ledger has no new checkpoint.
          manual: docs/guides/coordinator/ledger.md
      - alert: KeyquorumWorkerQuarantined
        expr: increase(keyquorum_coordinator_workers_quarantined_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: The coordinator has quarantined a worker.
          manual: docs/guides/coordinator/coordinator.md#quarantined-workers
      - alert: KeyquorumJobsWait
        expr: keyquorum_coordinator_jobs_waiting_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A job has waited for an hour ({{ $labels.reason }}).
          manual: docs/guides/worker/workers.md#when-it-gets-no-jobs
      - alert: KeyquorumDrillFailed
        expr: keyquorum_coordinator_drill_passed == 0
        labels: {severity: warning}
        annotations:
          summary: The last drill of the kind {{ $labels.kind }} failed.
          manual: docs/guides/operator/drills.md
      - alert: KeyquorumCollateral
        expr: keyquorum_coordinator_collateral_warnings > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The vendors' collateral needs attention. Run keyquorum status.
          manual: docs/guides/operator/collateral.md
      - alert: KeyquorumCoordinatorCertificateExpires
        expr: keyquorum_coordinator_calendar_due{kind=~"roster|certificate"} > 0
        labels: {severity: warning}
        annotations:
          summary: It is time to renew {{ $labels.what }}.
          manual: docs/guides/operator/certificates.md
      - alert: KeyquorumSomethingEnds
        expr: keyquorum_coordinator_calendar_due{kind=~"document|grace|ledger|service"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The end of {{ $labels.what }} is near. Run keyquorum cluster calendar.
          manual: docs/guides/operator/status.md#the-calendar
      - alert: KeyquorumSomethingCannotBeReleased
        expr: >-
          keyquorum_coordinator_prospects{kind=~"key|data|grant|service", state=~"fails|unknown"} > 0
          unless on (job, instance) (keyquorum_coordinator_database_works == 0 or keyquorum_coordinator_store_works == 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Something of the kind {{ $labels.kind }} cannot be released. Run keyquorum status.
          manual: docs/guides/operator/status.md
  - name: keyquorum-custodian
    rules:
      - alert: KeyquorumLedgerAlarm
        expr: keyquorum_custodian_ledger_alarms > 0
        labels: {severity: critical}
        annotations:
          summary: The custodian has proof of a fork or rollback, and releases nothing.
          manual: docs/guides/custodian/alarms.md#ledger-alarms
      - alert: KeyquorumQuarantine
        expr: keyquorum_custodian_quarantined > 0
        labels: {severity: critical}
        annotations:
          summary: A worker's evidence changed while it held a key.
          manual: docs/guides/custodian/alarms.md#quarantine
      - alert: KeyquorumOperatorsBeingReplaced
        expr: keyquorum_custodian_operator_recovery > 0
        labels: {severity: critical}
        annotations:
          summary: The custodian announces new operators. Check that this is intended.
          manual: docs/guides/incidents/operators-lost.md
      - alert: KeyquorumDevelopmentHardwareTrusted
        expr: keyquorum_custodian_development_hardware_trusted > 0
        labels: {severity: critical}
        annotations:
          summary: The custodian accepts imitated hardware.
          manual: docs/guides/custodian/acceptance.md
      - alert: KeyquorumSealed
        expr: keyquorum_custodian_sealed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The custodian waits to be unlocked.
          manual: docs/guides/custodian/keystore.md
      - alert: KeyquorumNotServing
        expr: keyquorum_custodian_serving == 0 and keyquorum_custodian_sealed == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The custodian cannot release keys. Check its disk and its hardware module.
          manual: docs/guides/custodian/custodian.md
      - alert: KeyquorumBackupOutdated
        expr: keyquorum_custodian_epochs_without_backup > 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: The custodian holds seeds that are in none of its backups.
          manual: docs/guides/custodian/backup.md
      - alert: KeyquorumQuotaHalfUsed
        expr: keyquorum_custodian_quota_used >= 0.5
        labels: {severity: warning}
        annotations:
          summary: An owner has used half of its releases for an hour. keyquorum status names it.
          manual: docs/guides/operator/capacity.md#quotas
      - alert: KeyquorumLedgerNotCosigned
        expr: time() - keyquorum_custodian_ledger_witnessed > 300 and keyquorum_custodian_sealed == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No quorum cosigns the ledger. Releases stop after max_cosignature_age.
          manual: docs/guides/coordinator/ledger.md
      - alert: KeyquorumLedgerNotDecided
        expr: time() - keyquorum_custodian_ledger_decided > 12 * 3600 and keyquorum_custodian_sealed == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: No deciding set cosigns the ledger. Releases stop after max_decision_age.
          manual: docs/guides/coordinator/ledger.md
      - alert: KeyquorumForgedRequests
        expr: >- # the series begins at 1, which increase() does not count
          increase(keyquorum_custodian_refusals_total{reason=~"SIGNATURE|BINDING|WRONG_JOB"}[15m]) > 0
          or (keyquorum_custodian_refusals_total{reason=~"SIGNATURE|BINDING|WRONG_JOB"}
          unless last_over_time(keyquorum_custodian_refusals_total[1h] offset 15m))
        labels: {severity: critical}
        annotations:
          summary: The custodian refused requests with {{ $labels.reason }}.
          manual: docs/guides/incidents/coordinator-compromise.md
      - alert: KeyquorumClockStandsStill
        expr: changes(keyquorum_custodian_window[5m]) == 0 and keyquorum_custodian_sealed == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The custodian's clock does not advance.
          manual: docs/guides/custodian/custodian.md
      - alert: KeyquorumDocumentRefused
        expr: keyquorum_custodian_bulletin_refused > 0 or keyquorum_custodian_owner_files_skipped > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The custodian refuses a file in its folder. Run keyquorum-custodian status.
          manual: docs/guides/custodian/acceptance.md
      - alert: KeyquorumDocumentExpires
        expr: keyquorum_custodian_calendar_due{kind=~"document|grace"} > 0
        labels: {severity: warning}
        annotations:
          summary: The end of {{ $labels.what }} is near.
          manual: docs/guides/custodian/acceptance.md
      - alert: KeyquorumCustodianCertificateExpires
        expr: keyquorum_custodian_calendar_due{kind=~"roster|certificate"} > 0
        labels: {severity: warning}
        annotations:
          summary: It is time to renew {{ $labels.what }}.
          manual: docs/guides/operator/certificates.md
  - name: keyquorum-admission
    rules:
      - alert: KeyquorumWebhookCertificate
        expr: keyquorum_admission_certificate_expires - time() < 7 * 86400 or keyquorum_admission_certificate_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The webhook's certificate ends within a week, or its new one is unusable.
          manual: docs/guides/worker/kubernetes.md
  - name: keyquorum-gateway
    rules:
      - alert: KeyquorumGatewayKey
        expr: keyquorum_gateway_key_works == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The gateway cannot encrypt with {{ $labels.key }}. Its log says why.
          manual: docs/guides/owner/gateway.md
      - alert: KeyquorumGatewayConfiguration
        expr: keyquorum_gateway_config_refused > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The gateway's configuration is unusable, so it admits no caller.
          manual: docs/guides/owner/gateway.md
