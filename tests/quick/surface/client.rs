//! A program that uses all of `larder::client`. Nothing runs it: it must compile, as programs of
//! users must. So it changes only by additions.
//!
//! Programs may build options with `..Default::default()`, and must expect new fields in results.

#![allow(dead_code, clippy::needless_update, reason = "it must only compile, also with new fields")]

use std::{collections::HashSet, net::IpAddr, path::Path, time::Duration};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use larder::client::*;
use tonic::{Code, Status};

type Done<T = ()> = Result<T, ClientError>;

fn created() -> Done<Client> {
    let keys = ClientKeys::open(Path::new("keys"), ClientKeys::DEFAULT_NAME).ok();
    let keys = keys.or(ClientKeys::token_only("token").ok());
    let options = Options {
        keys,
        timeout: Duration::from_secs(5),
        connect_timeout: Duration::from_secs(5),
        connections: 1,
        wait_for_ready: true,
        discover: true,
        spread_reads: false,
        refresh: Duration::from_secs(5),
        backoff: Duration::from_secs(5),
        max_backoff: Duration::from_secs(5),
        session_idle: Duration::from_secs(5),
        ..Options::default()
    };
    let mut endpoints: Vec<Endpoint> = Endpoint::list("a:1,b:2")?;
    endpoints.push("c:3".parse()?);
    let client: Client = Client::new(endpoints, options)?;
    let _: HashSet<Endpoint> = client.endpoints().into_iter().collect();
    Ok(client.clone().with_timeout(Duration::from_secs(1)).keyspace("name").exactly_once())
}

/// Functions with the server's error may use `?` on the client's.
fn keys() -> larder::error::Result<Option<String>> {
    let keys = ClientKeys::open(Path::new("keys"), ClientKeys::DEFAULT_NAME)?;
    let _: bool = keys.tls()?.is_some();
    Ok(keys.token()?)
}

async fn operations(client: &Client) -> Done {
    let GetResult { header, found, ttl, .. } = client.get("key").await?;
    let Header { revision, cluster_id, node, clock_ms, .. } = header;
    let NodeRef { id, name, .. } = node;
    let _: (u64, String, u64, String, i64) = (revision, cluster_id, id, name, clock_ms);
    let Some(Versioned { value, hash, version, .. }) = found else { return Ok(()) };
    let _: (Bytes, Option<Hash>, u64, Option<Duration>) = (value, hash, version, ttl);
    let fresh = Consistency::Local { min_revision: 1, max_staleness: None };
    for consistency in [
        Consistency::default(),
        Consistency::Linearizable,
        Consistency::Lease,
        Consistency::LOCAL,
        fresh,
    ] {
        client.get_with(vec![1_u8], consistency).await?;
    }
    client.set("key", "value").await?;
    for condition in [
        Condition::None,
        Condition::IfAbsent,
        Condition::IfPresent,
        Condition::IfVersion(1),
        Condition::IfFilling(1),
    ] {
        let options = SetOptions {
            condition,
            ttl: Ttl::Keep,
            return_previous: true,
            ..SetOptions::default()
        };
        let SetResult { header: _, version, previous, .. } =
            client.set_with("key", "value", options).await?;
        let _: (u64, Option<Versioned>) = (version, previous);
    }
    let _ = [Ttl::Never, Ttl::After(Duration::ZERO), Duration::ZERO.into()];
    client.delete("key").await?;
    let options =
        DeleteOptions { if_version: Some(1), return_previous: true, ..DeleteOptions::default() };
    let DeleteResult { header: _, deleted, previous, .. } =
        client.delete_with("key", options).await?;
    let _: (bool, Option<Versioned>) = (deleted, previous);
    client.increment("key", 1).await?;
    let options = IncrementOptions {
        initial: Some(1),
        ttl: Some(Duration::ZERO),
        ..IncrementOptions::default()
    };
    let IncrementResult { header: _, value, version, .. } =
        client.increment_with("key", -1, options).await?;
    let _: (i64, u64) = (value, version);
    client.touch("key", Duration::from_secs(1)).await?;
    let TouchResult { header: _, found, ttl, value, .. } =
        client.get_and_touch("key", TtlChange::Remove).await?;
    let _: (bool, Option<Duration>, Option<Versioned>) = (found, ttl, value);
    let DeletedMany { header: _, deleted, .. } = client.delete_prefix("prefix").await?;
    let _: u64 = deleted;
    let BatchResult { header: _, results, .. } = client.batch(all_operations()).await?;
    for result in results {
        match result? {
            BatchOutcome::Get(GetResult { .. }) | BatchOutcome::Set(SetResult { .. }) => {}
            BatchOutcome::Delete(DeleteResult { .. }) => {}
            BatchOutcome::Increment(IncrementResult { .. }) => {}
            BatchOutcome::Touch(TouchResult { .. }) => {}
        }
    }
    client.close_session().await
}

fn all_operations() -> Vec<Operation> {
    let (key, hash) = (Bytes::from_static(b"key"), vec![(Bytes::new(), Bytes::new())]);
    let operations = vec![
        Operation::get("key"),
        Operation::set("key", "value"),
        Operation::set_with("key", "value", SetOptions::default()),
        Operation::SetHash { key: key.clone(), hash, options: SetOptions::default() },
        Operation::delete("key"),
        Operation::Delete { key: key.clone(), options: DeleteOptions::default() },
        Operation::increment("key", 1),
        Operation::Increment { key: key.clone(), delta: 1, options: IncrementOptions::default() },
        Operation::touch("key", TtlChange::Set(Duration::ZERO)),
        Operation::Touch { key, change: TtlChange::Extend(Duration::ZERO), return_value: true },
    ];
    operations.into_iter().filter(Operation::is_write).collect()
}

fn transaction() -> Txn {
    let compares = [
        Compare::exists("key"),
        Compare::absent("key"),
        Compare::version("key", Relation::Equal, 1),
        Compare::version("key", Relation::NotEqual, 1),
        Compare::value("key", Relation::Less, "value"),
        Compare::value("key", Relation::Greater, "value"),
        Compare::locked("name", 1),
    ];
    let txn = compares.into_iter().fold(Txn::new(), Txn::when);
    let txn = txn.then(Operation::get("key")).otherwise(Operation::get("key"));
    let _: (&[Compare], &[Operation]) = (txn.compares(), txn.branch(true));
    txn
}

async fn streams(client: &Client) -> Done {
    let TxnResult { header: _, succeeded, results, .. } = client.txn(transaction()).await?;
    let _: (bool, Vec<BatchOutcome>) = (succeeded, results);
    let options = ScanOptions {
        prefix: "a".into(),
        start: "b".into(),
        end: "c".into(),
        start_after: "d".into(),
        reverse: true,
        limit: 1,
        keys_only: true,
        consistency: Consistency::Lease,
        resume: true,
        ..ScanOptions::default()
    };
    let Page { header: _, entries, next, .. } = client.scan_page(&options, None).await?;
    let _: Vec<Entry> = entries;
    if let Some(token) = next {
        let token: PageToken = PageToken::from_bytes(&token.to_bytes())?;
        client.scan_page(&options, Some(&token)).await?;
    }
    let mut scan: Scan = client.scan(options);
    while let Some(entry) = scan.next().await {
        let _: bool = entry.clone()?.collection.is_some();
        let Entry { key, value, hash, version, ttl, revision, .. } = entry?;
        let _: (Bytes, Bytes, Option<Hash>) = (key, value, hash);
        let _: (u64, Option<Duration>, u64) = (version, ttl, revision);
    }
    let options = WatchOptions {
        prefix: "a".into(),
        start: "b".into(),
        end: "c".into(),
        after: Some(Position { revision: 1, changes: 1 }),
        present: false,
        previous: true,
        keys_only: true,
        ..WatchOptions::default()
    };
    let mut watch: Watch = client.watch(options).await?;
    while let Some(change) = watch.next().await {
        let Change { reason, key, entry, previous, position, .. } = change?;
        let _: (Bytes, [Option<Entry>; 2], Option<Position>) = (key, [entry, previous], position);
        match reason {
            Reason::Present | Reason::Set | Reason::Touched => {}
            Reason::Deleted | Reason::Expired | Reason::Evicted => {}
        }
        let _: &str = reason.as_str();
    }
    let options = EventsOptions { since_ms: 1, follow: true, ..EventsOptions::default() };
    let mut events: Events = client.events(options);
    while let Some(item) = events.next().await {
        match item? {
            EventsItem::Event(event) => {
                let Event {
                    time_ms,
                    node,
                    incarnation,
                    boot,
                    sequence,
                    kind,
                    message,
                    details,
                    ..
                } = *event.clone();
                let _: (i64, String, String, u64, u64) =
                    (time_ms, node, incarnation, boot, sequence);
                let _: (String, String, bool) = (kind, message, details.is_empty());
                let _: (String, String) = (event.time(), event.to_json());
            }
            EventsItem::Unanswered { node, message } => drop::<(String, String)>((node, message)),
            EventsItem::Interrupted(error) => return Err(error),
        }
    }
    Ok(())
}

async fn pipelines(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let options = PipelineOptions { in_flight: 1, ..PipelineOptions::default() };
    let pipeline: Pipeline = client.pipeline(options).await?;
    let sent: Sent<GetResult> = pipeline.get("key").await?;
    let _: u64 = sent.id();
    let _: GetResult = sent.await?;
    let _: GetResult = pipeline.get_with("key", Consistency::LOCAL).await?.await?;
    let _: SetResult = pipeline.set("key", "value").await?.await?;
    let _: SetResult = pipeline.set_with("key", "value", SetOptions::default()).await?.await?;
    let _: DeleteResult = pipeline.delete("key").await?.await?;
    let _: DeleteResult = pipeline.delete_with("key", DeleteOptions::default()).await?.await?;
    let _: IncrementResult = pipeline.increment("key", 1).await?.await?;
    let options = IncrementOptions::default();
    let _: IncrementResult = pipeline.increment_with("key", 1, options).await?.await?;
    let _: TouchResult = pipeline.touch("key", Duration::ZERO).await?.await?;
    let _: TouchResult = pipeline.get_and_touch("key", Duration::ZERO).await?.await?;
    let _: TxnResult = pipeline.txn(transaction()).await?.await?;
    let _: BatchResult = pipeline.batch(all_operations()).await?.await?;
    if let Some(PipelineBroken { unknown, not_applied, reason, .. }) = pipeline.broken() {
        let _: ([Vec<u64>; 2], String) = ([unknown, not_applied], reason);
    }
    pipeline.finish().await?;
    Ok(())
}

async fn locks_and_fills(client: &Client) -> Done {
    let options = LockOptions {
        ttl: Duration::from_secs(1),
        wait: Duration::from_secs(1),
        ..LockOptions::default()
    };
    let lock: Lock = client.lock("name", options).await?;
    let _: (u64, bool, Compare) = (lock.token(), lock.is_held(), lock.is_mine());
    lock.lost().await;
    lock.unlock().await?;
    let options = FillOptions {
        ttl: Ttl::Never,
        lease: Duration::from_secs(1),
        refresh: Duration::from_secs(1),
        fail_open: true,
        ..FillOptions::default()
    };
    let load = || async { Ok::<_, ClientError>("value") };
    let _: Bytes = client.get_or_load("key", options, load).await?;
    let Filling { result, token, .. } = client.get_or_claim("key", options).await?;
    let _: (GetResult, Option<u64>) = (result, token);
    let options = NearOptions {
        prefix: "a".into(),
        capacity: 1,
        max_staleness: Duration::from_secs(1),
        ..NearOptions::default()
    };
    let near: NearCache = client.near_cache(options).await?;
    let _: Option<Versioned> = near.get("key").await?;
    let NearStats { hits, misses, bytes, .. } = near.stats();
    let _: (u64, u64, usize) = (hits, misses, bytes);
    Ok(())
}

async fn keyspaces(client: &Client) -> Done {
    let options = KeyspaceOptions { cap_bytes: 1, policy: Policy::default() };
    let _: Header = client.create_keyspace("name", options).await?;
    let policies = [
        Policy::NoEviction,
        Policy::AllKeys,
        Policy::Volatile,
        Policy::VolatileTtl,
        Policy::default(),
    ];
    for policy in policies {
        let change = KeyspaceChange { cap_bytes: Some(1), policy: Some(policy), evict: true };
        let _: Header = client.set_keyspace("name", change).await?;
    }
    let Keyspaces { header: _, keyspaces, unanswered, .. } = client.keyspaces().await?;
    let _: Vec<String> = unanswered;
    for keyspace in keyspaces {
        let Keyspace { name, policy, .. } = &keyspace;
        let _: (&String, &Option<Policy>) = (name, policy);
        let Keyspace { cap_bytes, effective_cap_bytes, keys, bytes, .. } = keyspace;
        let Keyspace { evictions, expirations, hits, misses, .. } = keyspace;
        let _ = [cap_bytes, effective_cap_bytes, keys, bytes, evictions, expirations, hits, misses];
    }
    let Limits { header: _, cap_bytes, budget_bytes, effective_cap_bytes, bytes, .. } =
        client.limits().await?;
    let Limits { sessions, session_bytes, fixed, .. } = client.limits().await?;
    let _: [u64; 6] =
        [cap_bytes, budget_bytes, effective_cap_bytes, bytes, sessions, session_bytes];
    let _: Vec<(String, u64)> = fixed;
    let _: Header = client.set_limits(1, true).await?;
    let _: DeletedMany = client.flush_keyspace("name").await?;
    let _: Header = client.drop_keyspace("name").await?;
    Ok(())
}

async fn cluster(client: &Client, endpoint: &Endpoint) -> Done {
    let status: NodeStatus = client.status(endpoint).await?;
    let NodeStatus { header: _, raft, ready, not_ready_because, release, incarnation, .. } = status;
    let _: (bool, Vec<String>, [String; 2]) = (ready, not_ready_because, [release, incarnation]);
    let RaftStatus { role, leader, .. } = &raft;
    let _: &Option<NodeRef> = leader;
    match role {
        Role::Leader | Role::Follower | Role::Candidate | Role::Learner | Role::None => {}
    }
    let RaftStatus { term, last_log_index, committed_index, applied_index, .. } = raft;
    let RaftStatus { first_log_index, snapshot_index, .. } = raft;
    let _ = [term, last_log_index, committed_index, applied_index, first_log_index, snapshot_index];
    for EndpointStatus { endpoint, configured, node, result, .. } in client.status_all().await {
        let _: (String, bool, Option<NodeRef>) = (endpoint, configured, node);
        let NodeStatus { keys, bytes, state_hash, memory_limit_bytes, disk_bytes, .. } = result?;
        let _: [u64; 5] = [keys, bytes, state_hash, memory_limit_bytes, disk_bytes];
    }
    let NodeStatus { boot_counter, feature_level, feature_level_offered, .. } =
        client.status(endpoint).await?;
    let _: (u64, [u32; 2]) = (boot_counter, [feature_level, feature_level_offered]);
    let Members { header: _, members, .. } = client.members().await?;
    for member in members {
        let Member { node, voter, leader, peer_address, client_address, last_ip, .. } = member;
        let _: (NodeRef, bool, bool) = (node, voter, leader);
        let _: ([String; 2], Option<IpAddr>) = ([peer_address, client_address], last_ip);
        let _: Option<u64> = member.matched_index;
    }
    let _: NodeRef = client.transfer_leader("name").await?;
    let _: Header = client.retire_member("name").await?;
    let _: Header = client.promote_member("name").await?;
    let _: Header = client.leave().await?;
    let recovered = client.recover(endpoint, "cluster").await?;
    let Recovered { cluster_id, revision, keys, last_log_index, .. } = recovered;
    let _: (String, [u64; 3]) = (cluster_id, [revision, keys, last_log_index]);
    Ok(())
}

async fn shards(client: &Client) -> Done {
    let _: Header = client.create_keyspace_on("name", KeyspaceOptions::default(), 1).await?;
    let _: [Header; 2] =
        [client.move_keyspace("name", 0).await?, client.cancel_move("name").await?];
    let _: bool = client.has_several_shards().await?;
    let Shards { header: _, shards, .. } = client.shards().await?;
    for shard in shards {
        let _: Client = client.on_shard(&shard);
        let Shard { number, cluster_id, problem, answers, members, .. } = shard;
        let _: (u32, [String; 2], bool, Vec<Member>) =
            (number, [cluster_id, problem], answers, members);
        let _: ([u64; 2], Option<u64>) = ([shard.bytes, shard.cap_bytes], shard.available_bytes);
        for PlacedKeyspace { name, keys, bytes, cap_bytes, moving, .. } in shard.keyspaces {
            let _: (String, [u64; 3]) = (name, [keys, bytes, cap_bytes]);
            if let Some(KeyspaceMove { target, copied_bytes, frozen, waiting, .. }) = moving {
                let _: (u32, u64, bool, String) = (target, copied_bytes, frozen, waiting);
            }
        }
    }
    Ok(())
}

fn errors(error: ClientError, status: &Status) -> Option<Refusal> {
    let _: (Code, &str, bool) = (error.code(), error.reason(), never_taken(status));
    match error.applied() {
        Applied::No | Applied::Yes | Applied::Unknown => {}
    }
    let _: &str = error.applied().as_str();
    let _ = [
        error.is_outcome_unknown(),
        error.is_condition_failed(),
        error.is_held(),
        error.is_not_held(),
        error.is_not_a_number(),
        error.is_out_of_range(),
        error.is_no_room(),
        error.is_no_keyspace(),
        error.is_keyspace_exists(),
        error.is_cap_below_usage(),
        error.is_caps_too_large(),
        error.is_too_many(),
        error.is_session_expired(),
        error.is_page_expired(),
        error.is_compacted(),
        error.is_answer_too_large(),
        error.is_invalid(),
        error.is_unavailable(),
        error.is_deadline_exceeded(),
    ];
    match error {
        ClientError::Invalid(text)
        | ClientError::Unreachable(text)
        | ClientError::DeadlineExceeded(text)
        | ClientError::OutcomeUnknown(text)
        | ClientError::Broken(text)
        | ClientError::BadAnswer(text) => drop::<String>(text),
        ClientError::Refused(refusal) => {
            let Refusal { code, reason, applied, message, leader, retry_after, .. } =
                (*refusal).clone();
            let _: (Code, [String; 2], Applied) = (code, [reason, message], applied);
            let _: Option<Duration> = retry_after;
            if let Some(LeaderHint { id, name, address, .. }) = leader {
                let _: (u64, String, Option<String>) = (id, name, address);
            }
            return Some(*refusal);
        }
    }
    None
}

/// Programs send clients and futures to other threads.
fn can_be_sent(client: Client, endpoint: Endpoint) -> impl Future<Output = Done> + Send {
    fn is_stream<T>(_: &(impl Stream<Item = Done<T>> + Send)) {}
    is_stream::<Entry>(&client.scan(ScanOptions::default()));
    is_stream::<EventsItem>(&client.events(EventsOptions::default()));
    async move {
        operations(&client).await?;
        streams(&client).await?;
        locks_and_fills(&client).await?;
        keyspaces(&client).await?;
        shards(&client).await?;
        cluster(&client, &endpoint).await
    }
}
