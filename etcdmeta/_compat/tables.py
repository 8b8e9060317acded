"""Old names and their successors. Paths are relative to ``etcdmeta``.

A successor that is a pair is code in this package, and what the warning recommends instead.
"""

Successor = str | tuple[str, str]

MODULES: dict[str, str] = {
    "agent.http_auth": "agent.http.auth",
    "agent.server": "agent.service.server",
    "agent.trust": "agent.authorization",
    "cli.page": "page",
    "commands.copying": "commands.shard",
    "commands.expiry": "commands.group_maintenance",
    "commands.group_upkeep": "commands.group_maintenance",
    "commands.guard": "commands.cluster",
    "commands.joining": "commands.join",
    "commands.labelling": "commands.node",
    "commands.moveplan": "commands.plan",
    "commands.moving": "commands.plan",
    "commands.node_states": "commands.node",
    "commands.owner": "commands.shard",
    "commands.planning": "placement",
    "commands.proposing": "commands.plan",
    "commands.untruncation": "commands.group_maintenance",
    "consensus.local.history": "consensus.local.mvcc",
    "consensus.local.strategy": "consensus.local.client",
    "consensus.protocol": "consensus.base",
    "embedded.configuration": "embedded.member",
    "model.imports": "model.entities",
    "model.moveplans": "model.plans",
    "model.owners": "model.states",
    "model.views": "model.snapshot",
    "replica.config": "cache.config",
    "store.batch": "store.metastore",
    "store.clock": "store.operations",
    "store.importing": "store.importer",
    "store.pruning": "store.ledger",
    "testing.certificates": "testing.stores",
}
"""A module that is gone → the module that has its names now."""

NAMES: dict[str, Successor] = {
    "commands.node:InitCluster": "commands.cluster:InitCluster",
    "commands.plan:Context": "commands.base:CommandContext",
    "commands.plan:Ids": "commands.base:ReservedIds",
    "commands.plan:IdsWanted": "commands.base:IdsNotReserved",
    "commands.plan:Plan": "commands.base:PreparedTransaction",
    "commands.planning:LeftOut": "placement:LeftOutShard",
    "commands.planning:balance": "placement:measure_balance",
    "commands.planning:decommission": "placement:plan_decommission",
    "commands.planning:rebalance": "placement:plan_rebalance",
    "commands.planning:repair": ("members:repair", "etcdmeta.placement.plan_repair"),
    "commands.planning:replace": "placement:plan_replacement",
    "commands.planning:replication": "placement:plan_replication",
    "commands.planning:undo": "placement:plan_undo",
    "consensus.local.strategy:LocalMemberStatus": "store:MemberStatus",
    "embedded.configuration:Place": "embedded.member:MemberAddress",
    "embedded:Member": "embedded:MemberProcess",
    "embedded:Tls": "embedded:TlsFiles",
    "errors:PolicyIsDefault": ("members:PolicyIsDefault", "etcdmeta.errors.Refused"),
    "influxdb:DialectCannotHold": "errors:Refused",
    "influxdb:InfluxDataInvalid": "influxdb:SourceUnreadable",
    "influxdb:InfluxDataTooLarge": "influxdb:SourceUnreadable",
    "influxdb:Source": "influxdb:InfluxSource",
    "influxdb:arrive": ("importing:arrive", "etcdmeta.influxdb.read_metadata"),
    "influxdb:detect": ("importing:detect", "etcdmeta.influxdb.detect_source"),
    "influxdb:hand_on": ("importing:hand_on", "etcdmeta.influxdb.read_metadata"),
    "model.entities:Cluster": "model.entities:ClusterRecord",
    "model.entities:LivenessView": "model.entities:LivenessLookup",
    "model.entities:Progress": "model.entities:CopyProgress",
    "records.transaction:Counter": "records.transaction:CompareTarget",
    "store.importing:Findings": ("importing:Findings", "etcdmeta.store.importer.ImportPreview"),
    "store.importing:ImportProgress": ("importing:ImportProgress", "etcdmeta.store.importer.run_import"),
    "store.importing:Intake": ("importing:Intake", "etcdmeta.store.importer.ImportRequest"),
    "store.importing:MappedRun": ("importing:MappedRun", "etcdmeta.store.importer.read_id_map"),
    "store.importing:Preview": ("importing:Preview", "etcdmeta.store.importer.ImportPreview"),
    "store.importing:preview_import": ("importing:preview_import", "etcdmeta.store.importer.preview_import"),
    "store.importing:read_id_map": ("importing:read_id_map", "etcdmeta.store.importer.read_id_map"),
    "store.importing:run_import": ("importing:run_import", "etcdmeta.store.importer.run_import"),
    "store.importing:take_back": "store.importer:abort_import",
    "store.pruning:Pruned": "store.ledger:PruneResult",
    "store:OwnerEvent": "store:HistoryEntry",
    "store:Touching": "store:TouchedKey",
    "store:touching": "store:touched_keys",
}
"""A class, function or constant that was renamed, or has left its module → its successor."""

MEMBERS: dict[str, dict[str, Successor]] = {
    "agent.authorization:Rules": {"opening": "patterns_for"},
    "agent.config:AgentConfig": {"is_node": ("members:is_node", "data_dir is not None")},
    "agent.tls:ServerTls": {"of": "from_settings", "files": ("members:tls_files", "cert, key and client_ca")},
    "commands.base:Command": {
        "REPAIRS": "ALLOWED_WHEN_READ_ONLY",
        "SECRET": "SECRET_FIELDS",
        "following": "next_step",
        "plan": "prepare",
        "public": "public_fields",
    },
    "commands.group_maintenance:ExpireShardGroups": {"due": "find_expired"},
    "commands.group_maintenance:UntruncateShardGroups": {"due": "find_truncated"},
    "consensus.local.mvcc:History": {"change": "commit", "holds": "is_satisfied"},
    "consensus.local.client:LocalCluster": {
        "era": "restore_count",
        "quiet_seconds": "seconds_until_next_event",
        "watched": "next_watch_response",
    },
    "embedded.cluster:Cluster": {
        "detach": ("members:detach", "a process of its own for the cluster"),
        "restart_all": ("members:restart_all", "kill and restart"),
    },
    "embedded.member:MemberProcess": {
        "last_words": "last_log_messages",
        "place": "address",
        "release": ("members:release", "a process of its own for the cluster"),
    },
    "influxdb.sources:InfluxSource": {"decode": ("importing:decode_source", "etcdmeta.influxdb.decode(source.data)")},
    "model.entities:Import": {
        "holds_database": ("members:holds_database", "first_database and databases"),
        "holds_user": ("members:holds_user", "first_user and users"),
    },
    "model.entities:ShardGroup": {
        "overlaps": ("members:overlaps", "start and end"),
        "with_shard": ("members:with_shard", "model_copy"),
    },
    "model.plans:MovePlan": {"removes_subjects": "will_remove_subjects"},
    "model.snapshot:DatabaseView": {"policy_name_revision": ("members:policy_name_revision", "find_policy")},
    "model.snapshot:PolicyView": {"group_at_or_before": ("members:group_at_or_before", "group_at or groups")},
    "model.snapshot:Snapshot": {
        "cache": ("members:snapshot_cache", "decode"),
        "find_import": ("members:find_import", "import_by_id"),
        "generation_mark": "generation_record",
        "import_under_way": "active_import",
        "imported": "import_by_id",
        "known_owner_counts": "cached_owner_counts",
        "succeed": "with_tables",
    },
    "records.transaction:Compare": {
        "counter": "target",
        "created": "create_revision",
        "modified": "mod_revision",
        "none_in": "empty_range",
        "unchanged_in": "unchanged_range",
    },
    "store.metastore:MetaStore": {
        "acceptance": ("members:acceptance", "accept_restore"),
        "deadline": ("members:deadline", "internal.deadline"),
        "proposal": ("members:proposal", "propose"),
        "submit": ("members:submit", "execute_all"),
        "tap": ("members:tap", "changes"),
        "wait_usable": ("members:wait_usable", "wait_live"),
    },
    "store.operations:Operation": {"issued": "issued_at", "once": "is_first_submission"},
}
"""A class, in the module that defines it today → its old methods and attributes → their successors."""

ARGUMENTS: dict[str, dict[str, str]] = {
    "influxdb.importing:decode": {"data": "content"},
    "placement.layout:measure_balance": {"counts": "load"},
    "services.copying:CopyJob": {"report": "_report"},
    "store.ledger:touched_keys": {"noun": "subject"},
}
"""A class, function or method, in the module that defines it today → its old keyword arguments → their new names.

Each call of it takes a little longer."""

FIELDS: dict[str, dict[str, str]] = {
    "cache.changes:Change": {"place": "ref"},
    "cache.config:FollowerConfig": {
        "advisory_every": "ephemeral_check_interval",
        "backoff_cap": "backoff_max",
        "backoff_reset": "backoff_reset_after",
        "first_jitter": "max_switch_delay",
        "held_events": "max_held_events",
        "last_resorts": "fallback_endpoints",
        "open_timeout": "watch_open_timeout",
        "probe_after": "probe_after_silence",
        "probe_failures": "max_probe_failures",
        "probe_retry": "probe_retry_delay",
        "stalled_after": "stall_timeout",
    },
    "commands.base:IdsNotReserved": {"wanted": "needed"},
    "consensus.leased_key:Fence": {"what": "description"},
    "influxdb.exporting:Loss": {"first": "first_location", "what": "kind"},
    "placement.layout:Balance": {
        "least": "min_owners",
        "most": "max_owners",
        "nodes": "owners_per_node",
        "zones": "owners_per_zone",
    },
    "placement.layout:PlanDraft": {"at_work": "active_plans", "proposed": "proposed_plans"},
    "store.ledger:TouchedKey": {"leaf": "last_segment"},
}
"""Renamed fields, which are both `MEMBERS` and `ARGUMENTS`."""

CALLS: dict[str, tuple[str, str]] = {
    "store.ledger:HistoryEntry": ("members:init_history_entry", "fingerprint and result"),
}
"""Like `ARGUMENTS`, for other changes: a call that does not fit goes to this code, with today's function in front."""
