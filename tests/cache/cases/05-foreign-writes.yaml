# Records that etcdmeta did not write. Failure modes F13 (undecodable value), F18 (foreign writes), F19 (cluster record deleted).

- name: a put by another program leads to a warning and a new list
  given: {history: [init], after: [follow]}
  inputs: ["etcd: put state/db/x", watch 3, list, read]
  actions: [warn foreign, cancel, list a, stale, read a generation at 2, publish 3 joined, watch a from 4]

- name: a deletion by another program leads to a warning and a new list
  given: {history: [init, database metrics], after: [follow]}
  inputs: ["etcd: delete state/name/db/=metrics", watch 4, list, read]
  actions: [warn foreign, cancel, list a, stale, read a generation at 3, publish 4 joined, watch a from 5]

- name: repeated foreign writes increase the delay before the next list
  given: {history: [init], jitter: 0.5, after: [follow]}
  inputs: ["etcd: put state/x", watch 3, list, read, watch created, read, read, "etcd: put state/x", watch 4, wait 0.2, wait 0.1]
  actions:
    - warn foreign
    - cancel
    - list a
    - stale
    - read a generation at 2
    - publish 3 joined
    - watch a from 4
    - read a generation at 3
    - read a generation
    - live
    - warn foreign
    - cancel
    - stale
    - list a
    - stale

- name: a record with a lease is a foreign write
  given: {history: [init], after: [follow]}
  inputs: ["etcd: put state/user/1 committed leased", watch 3]
  actions: [warn foreign, cancel, list a, stale]

- name: liveness and progress are published without a commit
  given: {history: [init], after: [follow]}
  inputs: ["etcd: live 1", "etcd: progress 5 10", watch 3-4, "etcd: dead 1", watch 5]
  published: [3, 4, 5]
  changes: [created n1, created shard 5 on n1, removed n1]

- name: unknown keys below state/live and state/progress are quarantined without a new list
  given: {history: [init], after: [follow]}
  inputs: ["etcd: put state/live/everybody leased", watch 3, "etcd: put state/progress/1", watch 4, "etcd: live 1", watch 5]
  actions: [publish 3, warn unreadable, publish 4, warn unreadable, publish 5]
  counters: {unreadable: 2}

- name: an unknown key below state/live leaves the quarantine when it is deleted
  given: {history: [init, put state/live/everybody leased], after: [follow]}
  inputs: ["etcd: delete state/live/everybody", watch 4]
  actions: [publish 4]
  counters: {unreadable: 0}

- name: an unknown key written by a commit is kept
  given: {history: [init], after: [follow]}
  inputs: ["etcd: put state/quota/1 committed", watch 3]
  actions: [publish 3]

- name: an undecodable value is quarantined with a warning, and later commits are published
  given: {history: [init], after: [follow]}
  inputs: ["etcd: put state/user/0000000000000001 committed", watch 3, "etcd: database metrics", watch 4]
  actions: [publish 3, warn unreadable, publish 4]
  counters: {unreadable: 1}

- name: a deleted key leaves the quarantine
  given: {history: [init, put state/node/0000000000000001 committed], after: [follow]}
  inputs: ["etcd: delete state/node/0000000000000001", watch 4, list, read]
  published: [4 joined]
  counters: {unreadable: 0}

- name: after the cluster record was deleted, the last snapshot stays published as stale
  given: {history: [init, database metrics], after: [follow]}
  inputs: ["etcd: delete state/cluster", watch 4, list, wait 1]
  actions:
    - warn destroyed
    - cancel
    - list a
    - stale ClusterDestroyed
    - warn destroyed
    - stale ClusterDestroyed
    - list a
    - stale ClusterDestroyed
  published: []

- name: after the generation was deleted, the last snapshot stays published as stale
  given: {history: [init, database metrics], after: [follow]}
  inputs: ["etcd: delete state/generation", watch 4]
  actions: [warn destroyed, cancel, list a, stale ClusterDestroyed]

- name: deleting all records never publishes an empty snapshot
  given: {history: [init, database metrics], after: [follow]}
  inputs: ["etcd: delete state/cluster state/generation state/name/db/=metrics", watch 4, list, wait 1, list, wait 1, list]
  published: []
  counters: {destroyed: 4}

- name: the cluster record was deleted while the follower was disconnected
  given: {history: [init, database metrics], after: [follow, watch fails, wait 1]}
  inputs: ["etcd: delete state/cluster state/generation", watch created, read, watch 4, list]
  actions:
    - read a generation at 3
    - read a generation
    - warn destroyed
    - cancel
    - list a
    - stale ClusterDestroyed
    - warn destroyed
    - stale ClusterDestroyed

- name: a probe detects a deleted generation if the event was lost
  given: {history: [init], after: [follow]}
  inputs: ["etcd: delete state/generation", wait 3, read, list]
  actions: [read a generation, warn alarms, cancel, list a, stale, warn destroyed, stale ClusterDestroyed]

- name: first start with a deleted generation publishes nothing
  given: {history: [init, delete state/generation]}
  inputs: [start, list]
  actions: [list a, syncing, warn destroyed, list a, syncing ClusterDestroyed]
  published: []

- name: a cluster record that is put back continues the snapshot
  given: {history: [init, database metrics], after: [follow, "etcd: delete state/cluster", watch 4]}
  inputs: ["etcd: cluster", list, read, watch created, read, read]
  actions:
    - read a generation at 3
    - publish 5 joined
    - watch a from 6
    - stale
    - read a generation at 5
    - read a generation
    - live

- name: a generation that was deleted and created again counts as a restore
  given: {history: [init, database metrics], after: [follow, "etcd: delete state/generation", watch 4]}
  inputs: ["etcd: commit", list, read]
  actions: [read a generation at 3, warn restores, publish 5 joined, watch a from 6, stale ClusterRestored]
  position: [2, 5]

- name: a schema that is too new stops the follower, and the last snapshot stays published
  given: {history: [init, database metrics], after: [follow]}
  inputs: ["etcd: cluster oldest_reader=99", watch 4, wait 1000]
  actions: [cancel, stale SchemaTooNew]
  published: []

- name: first start with a schema that is too new publishes nothing
  given: {history: [init oldest_reader=99]}
  inputs: [start, list]
  actions: [list a, syncing, cold SchemaTooNew]

- name: after the cluster record became undecodable, the last snapshot stays published
  given: {history: [init], after: [follow]}
  inputs: ["etcd: put state/cluster committed", watch 3]
  actions: [cancel, list a, stale RecordUnreadable]
  published: []

- name: an inconsistency reported by the store leads to a new list
  given: {history: [init], after: [follow]}
  inputs: [inconsistency, list, read]
  actions: [warn distrust, cancel, list a, stale, read a generation at 2, publish 2 joined, watch a from 3]

- name: an inconsistency reported while disconnected is ignored
  given: {history: [init], after: [follow, watch fails]}
  inputs: [inconsistency]
  actions: []
