# An agent as source. It reports how old its own snapshot is, and the follower's snapshot is never younger than that.

- name: the snapshot's age is the age that the agent reports
  given: {history: [init, database metrics]}
  inputs: [start, list from agent 5, agent created, read, agent heartbeat 5]
  actions:
    - list a
    - syncing
    - publish 3
    - watch a from 4
    - read a generation at 3
    - read a generation
    - live
  age: 5

- name: the age grows with the time since the agent's last message
  given: {history: [init], after: [start, list from agent 5, agent created, read, agent heartbeat 5, wait 2]}
  inputs: []
  age: 7

- name: a list from an agent has the age that the agent reported, also after the connection is lost
  given: {history: [init]}
  inputs: [start, list from agent 40, watch fails, wait 1]
  published: [2]
  age: 41

- name: the agent's created response does not prove that the snapshot is current, because events may follow
  given: {history: [init], after: [start, list from agent 5, "etcd: database metrics", agent created]}
  inputs: [read]
  actions: [read a generation]
  age: 5

- name: a probe through the agent proves that the snapshot is current
  given: {history: [init], after: [start, list from agent 5, agent created, read]}
  inputs: [read]
  actions: [live]
  age: 0

- name: the snapshot of an agent without etcd is published as stale, and no probe is sent
  given: {history: [init]}
  inputs: [start, list from agent 9, agent created disconnected, read, agent heartbeat 9 disconnected]
  actions:
    - list a
    - syncing
    - publish 2
    - watch a from 3
    - read a generation at 2
    - syncing Unavailable
    - stale Unavailable
  age: 9

- name: an agent without etcd is not probed before its first heartbeat, because failed probes would end its watch
  given: {history: [init], after: [start, list from agent 9, agent created disconnected, read]}
  inputs: [wait 0.1, wait 1, wait 1.8]
  actions: []

- name: an agent without etcd that sends no heartbeat is probed like any silent member
  given: {history: [init], after: [start, list from agent 9, agent created disconnected, read]}
  inputs: [wait 3]
  actions: [read a generation]

- name: when the agent is connected to etcd again, the follower is live again
  given: {history: [init], after: [start, list from agent 9, agent created disconnected, read, agent heartbeat 9 disconnected]}
  inputs: [agent heartbeat 0]
  actions: [live]
  age: 0

- name: revisions from a live agent are published at once
  given: {history: [init], after: [start, list from agent 0, agent created, read, agent heartbeat 0]}
  inputs: ["etcd: database metrics", "etcd: database logs", agent 3-4]
  published: [3, 4]
  changes: [created metrics, created logs]

- name: the follower switches to another agent if this one stays without etcd
  given:
    history: [init]
    endpoints: [a, b]
    after: [start, list from agent 0, agent created, read, agent heartbeat 0]
  inputs: [agent heartbeat 1 disconnected, wait 4.5, agent heartbeat 5.5 disconnected, wait 0.6, agent heartbeat 6 disconnected, wait 1]
  actions: [stale Unavailable, cancel, stale Unavailable, watch b from 3, stale Unavailable]

- name: without another agent the follower stays with an agent that has no connection to etcd
  given: {history: [init], after: [start, list from agent 0, agent created, read, agent heartbeat 0]}
  inputs: [agent heartbeat 1 disconnected, wait 2, agent heartbeat 3 disconnected, wait 2, agent heartbeat 5 disconnected, wait 2, agent heartbeat 7 disconnected]
  actions: [stale Unavailable]
  age: 7

- name: joined revisions are published as one step
  given: {history: [init], after: [start, list from agent 0, agent created, read, agent heartbeat 0]}
  inputs: ["etcd: database metrics", "etcd: database logs", "etcd: drop metrics", agent 3-5 joined]
  published: ["5 joined"]
  changes: [created logs]
  counters: {gaps: 0}

- name: the next commit continues a joined step
  given:
    history: [init]
    after:
      [start, list from agent 0, agent created, read, agent heartbeat 0, "etcd: database metrics", "etcd: database logs",
       agent 3-4 joined]
  inputs: ["etcd: commit", agent 5]
  published: [5]
  counters: {gaps: 0}

- name: a joined step that does not continue the snapshot is not published
  given: {history: [init, database metrics], after: [start, list from agent 0, agent created, read, agent heartbeat 0]}
  inputs: ["etcd: restore 2", "etcd: live 1", "etcd: live 1", "etcd: commit", agent 3-5 joined]
  published: []

- name: a revision that an agent left out is detected
  given: {history: [init], after: [start, list from agent 0, agent created, read, agent heartbeat 0], events_lost: true}
  inputs: ["etcd: database metrics", "etcd: database logs", agent 4]
  actions: [warn gaps, cancel, list a, stale]

- name: after switching from an agent to an etcd member the age is 0
  given:
    history: [init]
    endpoints: [a, b]
    after: [start, list from agent 0, agent created, read, agent heartbeat 0, agent heartbeat 3 disconnected, watch fails, wait 1]
  inputs: [watch created, read, read]
  actions: [read b generation at 2, read b generation, read b live at 2, read b progress at 2, live]
  age: 0

- name: another history is not taken from an agent whose data is older than the snapshot
  given: {history: [init, database metrics, database logs], after: [follow, watch fails, wait 1]}
  inputs: ["etcd: restore 3", agent created disconnected, read, list from agent 60, read]
  published: []
  counters: {restores: 0, older: 1}

- name: another history is not taken from an agent whose data has no known age
  given: {history: [init, database metrics, database logs], after: [follow, watch fails, wait 1]}
  inputs: ["etcd: restore 3", agent created disconnected, read, list from agent unknown, read]
  published: []
  counters: {restores: 0, older: 1}

- name: another history is taken from an agent that is current
  given: {history: [init, database metrics, database logs], after: [follow, watch fails, wait 1]}
  inputs: ["etcd: restore 3", agent created, read, list from agent 0, read]
  published: [3 joined]
  counters: {restores: 1}
