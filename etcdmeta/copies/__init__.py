"""A node's work on its copies of shards. A database imports what it needs from `copying`, which starts all jobs.

| Job | Module |
|---|---|
| make the copies that the metadata requests | `copier` |
| request a copy after missed writes | `catching_up` |
| report damage, and remove the damaged parts | `healing`; `start_count` notices an older image of the disk |
| compare rows with the other owners | `verifying` |
| bring points back after a restore | `merging` |
| delete the files of shards that the node no longer owns | `file_deletion` |

The jobs share one skeleton, and keep their decisions to themselves. Read it first: `job` says when a job works,
`retries` when it repeats what has failed, `commits` how it changes the metadata, and `context` what else it can use.
"""
