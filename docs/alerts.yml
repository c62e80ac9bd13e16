# Alert rules for Prometheus. They expect every node under the job `raftkit`; see operate/monitoring.md.
groups:
  - name: raftkit
    rules:
      - alert: RaftkitNodeDown
        expr: avg_over_time(up{job="raftkit"}[2m]) < 0.5 # also one that starts and dies again and again
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The cluster tolerates one failure less. The end of the node's log (journalctl -u raftkit) says why it stopped.

      - alert: RaftkitAllNodesDown
        # With service discovery, nodes that are gone are not targets either.
        expr: max by (job) (avg_over_time(up{job="raftkit"}[1m])) < 0.5 or absent(up{job="raftkit"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node answers
          description: Run raftkit status, and start the nodes. If they are running, check the token and the CA that Prometheus uses.

      - alert: RaftkitNoLeader
        expr: raftkit_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          description: If all nodes report this, there is no quorum and writes are refused. Run raftkit status, and start the missing nodes.

      - alert: RaftkitNodeStopped
        expr: raftkit_fatal == 1 or raftkit_needs_rejoin == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} no longer takes part"
          description: The node must rejoin, or has failed inside a program that still runs. raftkit status names the reason and the command.

      - alert: RaftkitLeaderFault
        expr: max_over_time(raftkit_leader_fault[1m]) == 1 # on a lossy link it comes and goes
        for: 90s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} finds that the leader {{ $labels.leader }} does not serve: {{ $labels.cause }}"
          description: The leader sends heartbeats, but calls fail. raftkit health names the likely cause; see Partial failures in operate/troubleshooting.md.

      - alert: RaftkitSnapshotFails
        expr: raftkit_snapshot_failing == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot build a snapshot"
          description: Its log grows, and it gives no backup. Fix the error in the node's log; the node retries by itself.

      - alert: RaftkitJobFails
        expr: raftkit_failing_jobs > 0
        labels: {severity: warning}
        annotations:
          summary: "A job for the leader fails on {{ $labels.instance }}"
          description: Fix the error whose traceback is in the node's log; the node restarts the job by itself.

      - alert: RaftkitTimersLate
        expr: max by (job, group) (raftkit_timers_late_seconds) > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Timers are {{ $value }} s late"
          description: More are due than the leader can run, or it has no space. raftkit_method_seconds shows slow methods; see guides/timers.md.

      - alert: RaftkitTimerFailed
        expr: max by (job, group) (raftkit_failed_timers) > 0
        for: 2m # a timer that is postponed gets its second attempt after a minute
        labels: {severity: warning}
        annotations:
          summary: "Failed timers: {{ $value }}"
          description: Their work has stopped, and raftkit call failed_timers says why. Deploy a fix, and run the timers again; see guides/timers.md.

      - alert: RaftkitCodeDiffers
        expr: >
          count by (job, group, name) (count by (job, group, name, code)
          (raftkit_code_info * on (job, instance, group) group_left (name) raftkit_cluster_info)) > 1
        for: 15m # set this above the time that a deploy takes
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.name }} run different code"
          description: A node has missed a deploy, and raftkit status shows which. Install the same release on it, and restart it.

      - alert: RaftkitGoalUnmet
        expr: min by (job, group) (raftkit_autopilot_goal_met) == 0 # only the leader reports it, and the leader may change
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Autopilot does not have the wanted number of healthy voters
          description: raftkit autopilot show says what blocks it. Usually you need to start another node.

      - alert: RaftkitZoneCritical
        expr: max by (job, group) (raftkit_autopilot_zone_critical) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The loss of one zone would cost the quorum
          description: raftkit autopilot show names the zone. Start a node in another one; it takes three zones to survive the loss of any one.

      - alert: RaftkitStorageStalls
        expr: raftkit_storage_stalled == 1 or increase(raftkit_storage_stalls_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} holds up log writes"
          description: Writes wait for this disk. Look for other programs that use it.

      - alert: RaftkitSlowStorage
        expr: histogram_quantile(0.99, rate(raftkit_storage_flush_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One log write in a hundred takes {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: Look for other programs that use the disk. If it stays slow, lower this node's leader priority.

      - alert: RaftkitDiskLow
        expr: raftkit_disk_spare_bytes < 0.15 * raftkit_disk_total_bytes or predict_linear(raftkit_disk_spare_bytes[6h], 86400) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be within a day"
          description: Delete data or enlarge the disk. Writes are refused when a majority has no spare space.

      - alert: RaftkitInodesLow
        expr: raftkit_disk_free_inodes < 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has room for only {{ $value }} more files"
          description: The node stops when it cannot create a file. Delete other files on that disk; df -i shows the inodes.

      - alert: RaftkitRepaired
        # A repair during a start may come before the first scrape.
        expr: increase(raftkit_repairs_total[1h]) > 0 or (raftkit_repairs_total > 0 unless raftkit_repairs_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired its files, or has rejoined empty"
          description: Unless you ran raftkit node rejoin, its disk may be failing. raftkit cluster events says what was damaged.

      - alert: RaftkitDamaged
        expr: raftkit_damaged == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damage that it cannot repair"
          description: It may not start again. Its log says why. To replace its data, run raftkit node rejoin on its machine.

      - alert: RaftkitFilesUnchecked
        # A node reports no time until its first check is complete.
        expr: >
          time() - raftkit_last_file_check_timestamp_seconds > 2 * 86400
          or (raftkit_damaged and raftkit_damaged offset 2d unless last_over_time(raftkit_last_file_check_timestamp_seconds[2d]))
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not checked all its files for over two days"
          description: Damage may go unnoticed until its next start. raftkit status says if the check fails.

      - alert: RaftkitQuotaLow
        expr: raftkit_state_bytes > 0.8 * raftkit_state_quota_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The state on {{ $labels.instance }} has reached 80 % of its quota"
          description: Delete data, or raise max_state_bytes on all nodes. Writes are refused at the quota.

      - alert: RaftkitWritesRefused
        expr: raftkit_refuses_writes == 1 or increase(raftkit_proposals_failed_total{reason="NO_SPACE"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Writes are refused for lack of space
          description: raftkit status says what is full. Delete data, enlarge the disks or raise the quota. Reads, deletes and locks go on.

      - alert: RaftkitMemoryHigh
        expr: process_resident_memory_bytes{job="raftkit"} > 2 * 1024 ^ 3 # set this to 70 % of the node's memory
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanize1024 }}B of memory"
          description: Compare raftkit_state_bytes. Add memory, or keep the keys on disk with the state machine sqlite-kv.

      - alert: RaftkitCertificateExpires
        expr: raftkit_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Renew it with raftkit certs dev, or from your own CA, and copy it to the node; see operate/security.md.

      - alert: RaftkitTokenExpires
        expr: min without (instance) (raftkit_token_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The token {{ $labels.token }} has expired, or expires within 14 days"
          description: Give it a new secret with raftkit token rotate --expires, or revoke it. Then copy the file tokens to every node.

      - alert: RaftkitBackupOld
        expr: time() - raftkit_backup_last_success_timestamp_seconds > 26 * 3600 # from snapshot save --metrics-file
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.cluster }} is {{ $value | humanizeDuration }} old"
          description: Check the job that runs raftkit snapshot save.

      - alert: RaftkitPeerBehind
        # Autopilot keeps a stopped standby as a member for a day, and the cluster does not need it.
        expr: raftkit_peer_lag_entries > 5000 unless (raftkit_peer_is_standby == 1 unless raftkit_peer_last_contact_seconds < 60)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} entries behind {{ $labels.instance }}"
          description: It does not keep up, and may need a snapshot. Look at its disk and network.

      - alert: RaftkitDiverged
        expr: raftkit_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: "The state of {{ $labels.instance }} differs"
          description: raftkit status names the entries and the next step; see Divergence in operate/troubleshooting.md.

      - alert: RaftkitTwoClusters
        # The second half also finds clusters that cannot reach each other.
        expr: >
          max by (job, group) (raftkit_other_clusters) > 0
          or max by (job, group) (count by (job, group, name) (count by (job, group, name, cluster_id) (raftkit_cluster_info))) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Split brain. Two clusters have one name, and each may accept writes
          description: Run raftkit status with the addresses of all nodes; see Split brain in operate/members.md. Give separate clusters their own names.

      - alert: RaftkitMethodFails
        expr: increase(raftkit_method_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.method }}() fails on {{ $labels.instance }}"
          description: The node's log has the traceback, or says that the method took too long.

      - alert: RaftkitMethodStuck
        expr: raftkit_method_stuck > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.method }}() is stuck on {{ $labels.instance }}"
          description: The node's log says where. Restart the node if the method does not end.

      - alert: RaftkitRefusesRequests
        expr: >-
          sum by (job, instance, group) (rate(raftkit_overload_refused_total[2m])) > 0
          or sum by (job, instance, group) (rate(raftkit_client_requests_total{outcome=~"OVERLOADED|TOO_MANY_SESSIONS|NO_SPACE"}[2m])) > 0
          or sum by (job, instance, group) (avg_over_time(raftkit_overload_waiting[2m])) > 16
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing or delaying requests"
          description: Its log names the overload or the limit. raftkit_client_requests_total shows which token calls most.

      - alert: RaftkitLogDropped
        expr: increase(raftkit_log_lines_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops lines of its log, which includes the audit log"
          description: Look at the journal or the log driver that reads the node's output, and at its disk.

      - alert: RaftkitLeaderChanges
        expr: max by (job, group) (increase(raftkit_leader_changes_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: The leader changes again and again
          description: Unless nodes are being restarted, check the network, then raftkit_plugin_stalls_total and raftkit_slow_commands_total.
