# Alerts for the operator, its clusters and their members. What to do for each: docs/troubleshooting/alerts.md.
groups:
  - name: cairn-operator
    rules:
      - alert: CairnOperatorAbsent
        expr: absent(cairn_operator_leader == 1)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: No cairn-operator is active.
          description: Clusters keep running. Until an operator is active again, nothing is repaired, scaled or defragmented, and no certificate is renewed. Clusters with TLS need one before their status.tls.notAfter, at least 30 days after the last one ended.
      - alert: CairnOperatorFailing
        expr: |
          sum(rate(cairn_operator_reconciles_total{result!~"success|Conflict"}[10m]))
            / sum(rate(cairn_operator_reconciles_total[10m])) > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: More than half of the reconciliations of cairn-operator fail.
          description: The operator's log and the condition Reconciling of the clusters say what is refused.
      - alert: EtcdClusterUnavailable
        expr: |
          cairn_operator_cluster_condition{condition="Available"} == 0
            and on (namespace, name) cairn_operator_cluster_members > 0
            unless on (namespace, name) cairn_operator_cluster_condition{condition="Ready"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Etcd cluster {{ $labels.namespace }}/{{ $labels.name }} is not known to accept writes.
          description: Writes fail, or the operator cannot check them. The reason of its condition Available says which, and why.
      - alert: EtcdClusterStalled
        expr: cairn_operator_cluster_condition{condition="Stalled"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Etcd cluster {{ $labels.namespace }}/{{ $labels.name }} is stalled and needs your action.
          description: The message of its condition Stalled says what to do.
      - alert: EtcdClusterNotReady
        expr: cairn_operator_cluster_condition{condition="Ready"} == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Etcd cluster {{ $labels.namespace }}/{{ $labels.name }} has not been Ready for half an hour.
          description: A member is missing or unhealthy, a change takes long, or the operator cannot see the members. The message of its condition Ready says which.
      - alert: EtcdClusterOperationOverdue
        expr: time() - (cairn_operator_cluster_operation_start_time_seconds > 0) > 1800
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: An operation on etcd cluster {{ $labels.namespace }}/{{ $labels.name }} takes more than half an hour.
          description: The operation continues. The message of the condition Reconciling says what it waits for.
  - name: cairn-members
    rules:
      - alert: EtcdMemberDown
        expr: up{job=~"etcd/.+"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Etcd member {{ $labels.pod }} in {{ $labels.namespace }} does not answer.
          description: Its pod runs, and its metrics port does not answer. If another member fails, a cluster of three loses its quorum.
      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0 unless on (namespace, pod) cairn_site_role{role="standby"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Etcd member {{ $labels.pod }} in {{ $labels.namespace }} has no leader.
          description: It cannot reach a quorum. Writes and linearizable reads through it fail.
      - alert: EtcdLeaderChangesOften
        expr: max by (namespace, job) (increase(etcd_server_leader_changes_seen_total[15m])) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader of {{ $labels.job }} changed four times within a quarter of an hour.
          description: Heartbeats arrive late. Check disk latency, CPU throttling and the network between the members.
      - alert: EtcdMemberUnhealthy
        expr: cairn_member_unhealthy == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: etcd member {{ $labels.pod }} in {{ $labels.namespace }} is unhealthy ({{ $labels.reason }}).
          description: It runs, but cannot serve clients well. Check its disk, its network and its CPU limit.
      - alert: EtcdDiskSlow
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, pod, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of etcd member {{ $labels.pod }} in {{ $labels.namespace }} is slow.
          description: The 99th percentile of WAL syncs is above 100 ms. Every write waits for a quorum of disks.
      - alert: EtcdNetworkSlow
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, pod, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The network between etcd member {{ $labels.pod }} in {{ $labels.namespace }} and the others is slow.
          description: The 99th percentile of round trips is above 150 ms.
      - alert: EtcdQuotaNearlyUsed
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.85
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The database of etcd member {{ $labels.pod }} in {{ $labels.namespace }} takes {{ $value | humanizePercentage }} of its quota.
          description: At 100 % the whole cluster refuses writes.
      - alert: EtcdSnapshotDoesNotFit
        expr: cairn_disk_free_bytes < cairn_snapshot_needed_bytes
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The volume of etcd member {{ $labels.pod }} in {{ $labels.namespace }} has too little free space for a snapshot.
          description: After a long outage the member could not catch up. Raise spec.storage.size.
      - alert: EtcdAlarmRaised
        expr: |
          max by (namespace, job, alarm_type) (
            etcd_debugging_server_alarms unless on (namespace, pod) cairn_site_role{role="primary"} == 0
          ) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The alarm {{ $labels.alarm_type }} of {{ $labels.job }} is raised.
          description: With NOSPACE the cluster refuses writes; with CORRUPT members hold different data.
      - alert: EtcdSpaceUnused
        expr: |
          etcd_mvcc_db_total_size_in_bytes - etcd_mvcc_db_total_size_in_use_in_bytes > 1e9
            and etcd_mvcc_db_total_size_in_use_in_bytes / etcd_mvcc_db_total_size_in_bytes < 0.5
        for: 1h
        labels:
          severity: info
        annotations:
          summary: More than half of the database of etcd member {{ $labels.pod }} in {{ $labels.namespace }} is free space.
          description: It counts towards the quota until the member is defragmented.
      - alert: EtcdProposalsFail
        expr: max by (namespace, job) (increase(etcd_server_proposals_failed_total[15m])) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Writes to {{ $labels.job }} fail.
          description: Proposals found no quorum in time.
      - alert: EtcdFilesRunOut
        expr: process_open_fds{job=~"etcd/.+"} / process_max_fds{job=~"etcd/.+"} > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Etcd member {{ $labels.pod }} in {{ $labels.namespace }} uses {{ $value | humanizePercentage }} of its limit of open files.
          description: Each connection needs a file descriptor. At the limit the member accepts no new connections.
      - alert: EtcdCertificateExpires
        expr: cairn_tls_certificate_not_after_seconds - time() < 7 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A certificate of etcd member {{ $labels.pod }} in {{ $labels.namespace }} expires in {{ $value | humanizeDuration }}.
          description: It should have been renewed long ago. Once it has expired, no client can connect.
  - name: cairn-backups
    rules:
      - alert: EtcdBackupUnhealthy
        expr: cairn_operator_cluster_condition{condition="BackupHealthy"} == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The backups of etcd cluster {{ $labels.namespace }}/{{ $labels.name }} have not been healthy for half an hour.
          description: The message of its condition BackupHealthy says why.
      - alert: EtcdBackupLagging
        expr: cairn_backup_lag_seconds > 60
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The archive of {{ $labels.job }} is {{ $value | humanizeDuration }} behind.
          description: Writes of this time are lost if the cluster is lost now.
      - alert: EtcdBackupMissing
        expr: max by (namespace, job) (cairn_backup_problem{reason=~"BaseFailed|AwaitingBase|ListingFailed"}) == 1
        for: 45m
        labels:
          severity: critical
        annotations:
          summary: A base of {{ $labels.job }} is overdue.
          description: Without a base after a gap, new writes cannot be restored. Otherwise restores take longer and longer.
      - alert: EtcdBackupBaseTooOld
        expr: time() - (cairn_operator_cluster_next_base_time_seconds > 0) > 2 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The next base of etcd cluster {{ $labels.namespace }}/{{ $labels.name }} was due {{ $value | humanizeDuration }} ago.
          description: Restores depend on more and more of the log, and take longer. No test restore runs meanwhile.
      - alert: EtcdBackupLost
        expr: max by (namespace, job) (cairn_backup_problem{reason=~"ArchiveLost|ArchiveDamaged"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Objects in the archive of {{ $labels.job }} are lost or damaged.
          description: Some or all earlier moments cannot be restored. The condition BackupHealthy says what is missing.
      - alert: EtcdBackupHasGaps
        expr: max by (namespace, job) (cairn_backup_gaps) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The archive of {{ $labels.job }} has gaps.
          description: The moments in them cannot be restored. The field status.backup.gaps of the cluster lists them.
      - alert: EtcdBackupVerificationFailed
        expr: cairn_backup_problem{reason="VerificationFailed"} == 1
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: A test restore of {{ $labels.job }} failed.
          description: The archive may be damaged, or members hold different data. The condition BackupHealthy says which.
      - alert: EtcdBackupVolumeNearlyFull
        expr: cairn_backup_problem{reason="ArchiveNearlyFull"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The volume with the archive of {{ $labels.job }} is nearly full.
          description: On a full volume new writes are not backed up.
  - name: etcd-standby
    rules:
      - alert: EtcdStandbyLagging
        expr: min by (namespace, job) (cairn_standby_lag_seconds - cairn_standby_delay_seconds) > 60
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The standby {{ $labels.job }} is {{ $value | humanizeDuration }} behind.
          description: The primary is down or out of reach. A promotion would lose the writes of that time.
      - alert: EtcdStandbyFeedFails
        expr: cairn_standby_has_problem == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A feed of standby member {{ $labels.pod }} in {{ $labels.namespace }} fails.
          description: It cannot read the journal or the archive of the primary, or could not be promoted. The condition Ready says why.
      - alert: EtcdStandbyDiffers
        expr: cairn_standby_differs == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The keys of standby member {{ $labels.pod }} in {{ $labels.namespace }} differ from the primary's.
          description: The copy or a member of the primary is damaged.
      - alert: EtcdSiteFenced
        expr: max by (namespace, job, role) (cairn_site_role{role=~"fenced|superseded"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The former primary {{ $labels.job }} is {{ $labels.role }}.
          description: It refuses clients, and is no standby. A switchover is incomplete, or another site was promoted by force.
