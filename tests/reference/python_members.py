"""The public fields and methods of each class in the Python reference. Every other member is internal.

A listed name must keep working in later releases. `__init__` is listed if applications create the
instances. A subclass of `AnyClient` or `Lock` lists only the members that it adds or describes again.
"""

MEMBERS = {
    "AnyClient": """
        timeout connected subscribe close kv_get kv_list kv_keys kv_history kv_put kv_ttl kv_delete kv_delete_prefix
        changes write transact read create_session renew_session destroy_session instances drain end_drain servers
        info lock locks election leader observe
    """,
    "AnySubscribed": "freshness error ended close",
    "Barrier": "__init__ error arrive",
    "Changes": "index events cluster",
    "CheckDefinition": "id name status service_id output notes type interval timeout",
    "CheckDetails": "id definition",
    "CheckInfo": "node check service_name service_tags create_index modify_index definition later since",
    "Client": "__init__ from_environment connected close subscribe",
    "Cluster": "__init__ start close addresses agents environment client leader agent heal clear",
    "Committed": "index ok errors",
    "CreateSession": "id node name ttl_ms lock_delay_ms behavior node_checks service_checks ttl",
    "Deregister": "node service_id check_id external",
    "DestroySession": "id",
    "Done": "index ok version",
    "Election": "value campaign acquire proclaim resign",
    "EphemeralKey": "__init__ error",
    "Expect": "thing name id exists index session",
    "Fence": "lock token",
    "Freshness": "__init__ confirm lapse is_current age exceeds_at current_at",
    "Health": "entries is_unselected",
    "HealthEntry": "node service checks address port ports status",
    "HttpClient": "__init__ connected close subscribe",
    "Info": "figures peers",
    "Job": "lock failures",
    "JobRun": "scheduled_at last_success",
    "KeyVersion": """
        key index time action accessor author value flags others status existed previous previous_flags
        was_ephemeral modify_index is_held
    """,
    "Keys": "keys",
    "KvCache": "__init__ value values error start close freshness",
    "KvDelete": "key cas fence",
    "KvDeleteTree": "prefix in_parts until",
    "KvEvent": "revision pair deleted previous",
    "KvGet": "key with_expiry",
    "KvList": "prefix keys_only separator containing lasting with_expiring",
    "KvPair": "key value flags create_index modify_index lock_index version session",
    "KvPairs": "pairs expires_at expiring",
    "KvPut": "key value flags cas acquire release fence ttl_ms",
    "LaterFields": "thing id values",
    "Leader": "value session",
    "LocalAgent": """
        http socket dns_port running process pid log start wait_ready kill stop pause resume wrapper launcher
    """,
    "Lock": """
        error check acquire session_for upgrade downgrade release lost name names is_fenced why_lost why_at_risk
        token fence tokens session left
    """,
    "LockGrant": "index token position holder",
    "Look": "thing name id prefix value optional",
    "NodeInfo": "node address node_id meta tagged_addresses create_index modify_index later",
    "PeerInfo": "id role match contact_ms level priority",
    "PeriodicJob": "__init__ name error start close",
    "RateLimit": "__init__ error wait",
    "ReadResult": "index value age_ms known_leader filtered",
    "Register": """
        node address node_id meta tagged_addresses services checks skip_node_update service_details check_details
        external later_fields removed_checks
    """,
    "Server": """
        partition reconnect heal public_key address ports raft_address client_address running process pid log start
        wait_ready kill stop pause resume wrapper launcher
    """,
    "ServerInfo": """
        id raft_address client_address public_key voter leader next_key client_name status join_port standby
    """,
    "Servers": "cluster_id cluster_name servers index term datacenter",
    "Service": "__init__ start close error",
    "ServiceCache": "__init__ instances error start close freshness",
    "ServiceDefinition": """
        id name tags address port meta tagged_addresses weight_passing weight_warning enable_tag_override
    """,
    "ServiceDetails": "id kind mesh_for mesh",
    "ServiceHealth": "service mesh address prepared times",
    "ServiceInfo": "node service create_index modify_index kind mesh_for mesh later",
    "ShardChange": "gained leaving",
    "Shards": "__init__ error lock changes",
    "Step": "expect change look",
    "StepError": "step code text reason",
    "Subscribed": "ended error close freshness",
    "Tls": "ca_file ca_dir cert_file key_file server_name verify context",
    "Transport": "__init__",
    "Transacted": "index errors keys nodes services checks ok",
    "View": "subscription index previous value filtered changed reset",
    "WantedLock": "name shared places",
    "WorkQueue": "__init__ error failed put take put_back",
}
