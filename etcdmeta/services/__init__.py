"""What runs in the background: the cluster services, and copying shards to a database node.

A cluster service is a routine job that one agent performs for the whole cluster. `base` defines the interface, `runner`
runs services, and `election` ensures that only one process does. Each service has a module with its name: `ledger`,
`downtime`, `plans`, `precreation`, `repair`, `retention` and `stuck`. `applier` and `scheduler` carry out plans.

`copying` is for database nodes: it copies the shards that the metadata assigns to the node. `copy_requests` and
`copy_progress` are parts of it.
"""
