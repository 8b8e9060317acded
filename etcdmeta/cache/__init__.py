"""Decides how to keep a snapshot of the cluster up to date. Does no I/O, and has no threads and no clock.

`etcdmeta.store.local_cache.LocalCache` is the cache of a process. It has the threads and the current snapshot, sends
the requests to etcd, and passes the answers to this package.

Read `follower` first: it contains the state machine that decides what to list and watch. It uses

- `config`, `state` and `messages`: its settings, its states, and its inputs and actions,
- `connection`: requests to one member at a time, detection of hung watches, retry delays,
- `restores`: remembers what a restore has lost, and decides whether it is accepted,
- `continuity`: checks that etcd was not restored, and that no commit is missing,
- `revisions`: the published snapshot, and which revisions and lists may replace it,
- `builder`: creates snapshots from records,
- `changes` and `diff`: what differs between two snapshots.
"""
