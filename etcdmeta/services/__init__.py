"""The cluster services: routine jobs that one agent performs for the whole cluster.

`base` defines the interface, `runner` runs services, and `election` ensures that only one process does. Each service
has a module with its name: `ledger`, `downtime`, `plans`, `precreation`, `repair`, `replicas`, `retention`, `stuck` and
`tiering`. `applier` and `scheduler` carry out plans. `jobs` runs a builder's function in the same way.
"""
