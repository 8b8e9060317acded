# Errors of members. Failure modes F5 (cancelled watch), F6 (no leader), F7 (frozen member), F11 (too many retries), F17 (tokens), F20 (replaced members).

- name: after an error of the watch, the next member resumes it
  given: {history: [init], endpoints: [a, b, c], jitter: 0.2, after: [follow]}
  inputs: [watch fails, wait 0.05]
  actions: [stale Unavailable, watch b from 3, stale Unavailable]

- name: a watch that ends without an error counts as an error
  given: {history: [init], after: [follow]}
  inputs: [watch ends]
  actions: [stale Unavailable]

- name: each member is tried once with a short delay, then the delay grows up to a second
  given: {history: [init], endpoints: [a, b], jitter: 0.5, after: [follow]}
  inputs: [watch fails, wait 0.025, watch fails, wait 0.25, watch fails, wait 0.5, watch fails]
  timers: true
  actions:
    - stale Unavailable
    - wake 0.025
    - watch a from 3
    - stale Unavailable
    - wake 6.025
    - stale Unavailable
    - wake 0.275
    - watch b from 3
    - stale Unavailable
    - wake 6.275
    - stale Unavailable
    - wake 0.775
    - watch a from 3
    - stale Unavailable
    - wake 6.775
    - stale Unavailable
    - wake 1.275

- name: two live minutes reset the delay
  given: {history: [init], endpoints: [a], jitter: 0.5, after: [follow, watch fails, wait 1, watch fails, wait 1, watch created, read, read, read, read]}
  inputs: [wait 120, read, watch fails]
  timers: true
  actions: [read a generation, read a live at 2, read a progress at 2, wake 126, wake 125, stale Unavailable, wake 122.25]

- name: a member that does not confirm the watch in time is given up
  given: {history: [init], endpoints: [a, b], after: [follow, watch fails, wait 1]}
  inputs: [wait 5.9, wait 0.2]
  actions: [cancel, stale Unavailable]

- name: a member that does not answer the list in time is given up
  given: {history: [init], endpoints: [a, b]}
  inputs: [start, wait 30.9, wait 0.2, wait 1]
  actions: [list a, syncing, cold Unavailable, list b, syncing Unavailable]

- name: each page of a list has its own timeout
  given: {history: [init, database metrics]}
  inputs: [start, wait 29, list page 1 of 2, wait 29, list page 2 of 2, list end]
  published: [3]

- name: a failed list leads to the next member
  given: {history: [init], endpoints: [a, b]}
  inputs: [start, list fails, wait 1, list]
  actions: [list a, syncing, cold Unavailable, list b, syncing Unavailable, publish 2, watch b from 3]

- name: late answers to a failed list are ignored
  given: {history: [init], endpoints: [a, b]}
  inputs: [start, list fails, late list end, wait 1, late list compacted, late list fails]
  actions: [list a, syncing, cold Unavailable, list b, syncing Unavailable]
  counters: {superseded: 3}

- name: a refused list reports its reason
  given: {history: [init]}
  inputs: [start, list denied]
  actions: [list a, syncing, cold PermissionDenied]

- name: a created response that cancels the watch is an error
  given: {history: [init], endpoints: [a, b], after: [follow, watch fails, wait 1]}
  inputs: ["watch refused etcdserver: permission denied", wait 1]
  actions: [stale PermissionDenied, watch a from 3, stale PermissionDenied]

- name: an expired token is reported as Unauthenticated
  given: {history: [init], endpoints: [a, b], after: [follow, watch fails, wait 1]}
  inputs: ["watch refused rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"]
  actions: [stale Unauthenticated]

- name: a cancelled watch without a reason leads to the next member
  given: {history: [init], endpoints: [a, b], after: [follow]}
  inputs: [watch cancelled, wait 1]
  actions: [stale Unavailable, watch b from 3, stale Unavailable]

- name: a member without a leader cancels the watch, and the next member resumes it
  given: {history: [init], endpoints: [a, b], after: [follow]}
  inputs: ["watch cancelled etcdserver: no leader", wait 1]
  actions: [stale Unavailable, watch b from 3, stale Unavailable]

- name: a compaction reported in the created response leads to a new list
  given: {history: [init, commit, commit], cache: 2}
  inputs: ["etcd: compact 4", start, watch refused compacted]
  actions: [watch a from 3, stale, warn compactions, list a]

- name: a compaction of a watched revision leads to a new list, a second one only after a delay
  given: {history: [init], jitter: 0.5, after: [follow]}
  inputs: [watch cancelled compacted by the operator, list, read, watch created, watch cancelled compacted by the operator]
  actions:
    - warn compactions
    - list a
    - stale
    - read a generation at 2
    - publish 2 joined
    - watch a from 3
    - read a generation at 2
    - warn compactions
    - stale

- name: a probe is sent after 3 silent seconds
  given: {history: [init], after: [follow]}
  inputs: [wait 2.9, wait 0.1, read, wait 3]
  actions: [read a generation, read a generation]

- name: no probe is sent while the watch delivers responses
  given: {history: [init], after: [follow]}
  inputs: [wait 2, watch progress, wait 2]
  actions: []
  age: 2

- name: the first probe is repeated although the watch delivers responses, because only its answer makes the cache live
  given: {history: [init], after: [start, list, watch created, read]}
  inputs: [read fails, "etcd: database metrics", watch 3, wait 0.5, read]
  actions: [publish 3, read a generation, live]

- name: a frozen member is given up after three failed probes
  given: {history: [init], endpoints: [a, b], after: [follow]}
  inputs: [wait 3, read fails, wait 0.5, read fails, wait 0.5, read fails]
  actions: [read a generation, read a generation, read a generation, cancel, stale Unavailable]

- name: callers that wait for a late watch cause a probe at once, but only one at a time and two per second
  given: {history: [init], endpoints: [a, b], after: [follow]}
  inputs: [wait 0.5, overdue, overdue, read, overdue, wait 0.5, overdue]
  actions: [read a generation, read a generation]

- name: an answered probe resets the number of failed ones
  given: {history: [init], endpoints: [a, b], after: [follow]}
  inputs: [wait 3, read fails, wait 0.5, read fails, wait 0.5, read, wait 3, read fails, wait 0.5, read fails]
  actions: [read a generation, read a generation, read a generation, read a generation, read a generation]

- name: a probe without any answer counts as failed
  given: {history: [init], endpoints: [a, b], after: [follow]}
  inputs: [wait 3, wait 4, wait 0.5, wait 4, wait 0.5, wait 4]
  actions: [read a generation, read a generation, read a generation, cancel, stale Unavailable]

- name: a watch that does not deliver a commit is given up after 5 seconds
  given: {history: [init], endpoints: [a, b], after: [follow]}
  inputs: ["etcd: database metrics", wait 3, read, wait 4.9, wait 0.2, wait 1, watch created, read, read, watch 3]
  actions:
    - read a generation
    - read a generation
    - cancel
    - stale Unavailable
    - watch b from 3
    - stale Unavailable
    - read b generation at 2
    - read b generation
    - publish 3
    - read b live at 3
    - read b progress at 3
    - live

- name: a watch that is behind but makes progress is kept
  given: {history: [init], after: [follow]}
  inputs: ["etcd: database metrics", "etcd: database logs", wait 3, read, wait 4, watch 3, wait 4, watch 4]
  published: [3, 4]
  counters: {reconnects: 0}

- name: after a stalled watch the timeout of the next one is doubled
  given: {history: [init], after: [follow, "etcd: database metrics", wait 3, read, wait 5.1, wait 1, watch created, read, read]}
  inputs: [wait 9.8, watch 3]
  published: [3]
  counters: {stalls: 1}

- name: after a second stalled watch the timeout is doubled again
  given:
    history: [init]
    after: [follow, "etcd: database metrics", wait 3, read, wait 5.1, wait 1, watch created, read, read, wait 10.1, wait 1, watch created, read, read]
  inputs: [wait 19.8, watch 3]
  published: [3]
  counters: {stalls: 2}

- name: a published revision resets the doubled timeout
  given:
    history: [init]
    after: [follow, "etcd: database metrics", wait 3, read, wait 5.1, wait 1, watch created, read, read, watch 3, read, read, "etcd: database logs"]
  inputs: [wait 3, read, wait 5.1]
  counters: {stalls: 2}

- name: events do not reduce the age while the snapshot is behind
  given: {history: [init], after: [follow]}
  inputs: ["etcd: database metrics", "etcd: database logs", wait 3, read, wait 1, watch 3]
  published: [3]
  age: 4

- name: the follower is not live before it has reached the newest commit
  given: {history: [init, commit, commit, commit], cache: 2}
  inputs: [start, watch created, read, read, watch 3, watch 4, watch 5]
  actions:
    - watch a from 3
    - stale
    - read a generation at 2
    - read a generation
    - publish 3
    - publish 4
    - publish 5
    - read a live at 5
    - read a progress at 5
    - live

- name: closing cancels the watch and ends all actions
  given: {history: [init], after: [follow]}
  inputs: [close, wait 100, watch progress, start]
  actions: [cancel, closed]

- name: every tick is answered with the time of the next one, even an early one
  given: {history: [init], after: [follow]}
  inputs: [wait 1]
  timers: true
  actions: [wake 3]

- name: a fallback endpoint is never the first one, but is tried after the others
  given: {history: [init], endpoints: [a, b], jitter: 0.9, config: {fallback_endpoints: 1}}
  inputs: [start, list fails, wait 0.05]
  actions: [list a, syncing, cold Unavailable, list b, syncing Unavailable]

- name: a new member does not disturb the watch, and is used after an error
  given: {history: [init], after: [follow]}
  inputs: [endpoints b a, watch fails, wait 0.05]
  actions: [stale Unavailable, watch b from 3, stale Unavailable]

- name: the watch leaves a member that was removed
  given: {history: [init], after: [follow]}
  inputs: [endpoints b c]
  actions: [cancel, watch b from 3, stale]
