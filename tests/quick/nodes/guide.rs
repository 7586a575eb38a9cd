//! The Rust examples of docs/rust.md, as they stand there. They compile, and run in their order.

use std::error::Error;

use larder_client::Client;

use crate::harness::{Cluster, Node, Options};

const GUIDE: &str = include_str!("../../../docs/rust.md");
const THIS: &str = include_str!("guide.rs");

type Done = Result<(), Box<dyn Error>>;

/// The program that the guide begins with. Its addresses are those of `larder dev`.
mod whole_program {
    #![allow(dead_code, reason = "it only has to compile")]

    use larder_client::{Client, Endpoint, Options};

    #[tokio::main]
    async fn main() -> Result<(), Box<dyn std::error::Error>> {
        let endpoints = Endpoint::list("127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420")?;
        let client = Client::new(endpoints, Options::default())?;
        client.set("greeting", "hello").await?;
        Ok(())
    }
}

async fn time_to_live(client: &Client) -> Done {
    use larder_client::{SetOptions, Ttl, TtlChange};
    use std::time::Duration;

    let ttl = Duration::from_secs(300);
    client
        .set_with("token", "abc", SetOptions { ttl: ttl.into(), ..SetOptions::default() })
        .await?;
    client.set_with("token", "def", SetOptions { ttl: Ttl::Keep, ..SetOptions::default() }).await?;
    println!("{:?} left", client.get("token").await?.ttl);
    client.touch("token", ttl).await?;
    let touched = client.get_and_touch("token", TtlChange::Extend(Duration::from_secs(60))).await?;
    println!("{:?}", touched.value);
    client.touch("token", TtlChange::Remove).await?;
    Ok(())
}

async fn conditions(client: &Client) -> Done {
    use larder_client::{Condition, SetOptions};

    client.delete("lock").await?;
    let absent = SetOptions { condition: Condition::IfAbsent, ..SetOptions::default() };
    let version = client.set_with("lock", "me", absent).await?.version;
    match client.set_with("lock", "you", absent).await {
        Err(error) if error.is_condition_failed() => println!("taken"),
        other => println!("{other:?}"),
    }
    let mine = SetOptions { condition: Condition::IfVersion(version), ..SetOptions::default() };
    client.set_with("lock", "still me", mine).await?;
    Ok(())
}

async fn transactions(client: &Client) -> Done {
    use larder_client::{Compare, Operation, Relation, Txn};

    client.set("stock", "3").await?;
    let order = Txn::new()
        .when(Compare::value("stock", Relation::NotEqual, "0"))
        .then(Operation::increment("stock", -1))
        .then(Operation::set("order:1", "paid"))
        .otherwise(Operation::get("stock"));
    let done = client.txn(order).await?;
    println!("{} at revision {}: {:?}", done.succeeded, done.header.revision, done.results);
    Ok(())
}

async fn lists_sets_and_sorted_sets(client: &Client) -> Done {
    use larder_client::{Edit, Element, ElementsType, Look, Part, TakeOptions};

    let job = Edit::Add(vec![Element::new("resize picture 7")]);
    client.edit("jobs", ElementsType::List, job).await?;
    // If the answer is lost, the client asks again and gets the same job.
    let worker = client.exactly_once();
    let taken = worker.take("jobs", ElementsType::List, TakeOptions::default()).await?;
    println!("{:?}", taken.elements[0].value);

    let points = Edit::Add(vec![Element::scored("ann", 31.0), Element::scored("bob", 12.5)]);
    client.edit("points", ElementsType::SortedSet, points).await?;
    let best_ten = Look::Reversed(Part::Places(0, 9));
    println!("{:?}", client.look("points", ElementsType::SortedSet, best_ten).await?.elements);
    Ok(())
}

async fn ranges(client: &Client) -> Done {
    use futures::TryStreamExt;
    use larder_client::ScanOptions;

    for number in 1..=5 {
        client.set(format!("user:{number}"), "x").await?;
    }
    let users = ScanOptions { prefix: "user:".into(), reverse: true, ..ScanOptions::default() };
    let mut keys = client.scan(users.clone());
    while let Some(entry) = keys.try_next().await? {
        println!("{:?} at version {}", entry.key, entry.version);
    }
    let paged = ScanOptions { limit: 2, ..users };
    let mut page = client.scan_page(&paged, None).await?;
    while let Some(token) = page.next.take() {
        page = client.scan_page(&paged, Some(&token)).await?;
        println!("{} more as of revision {}", page.entries.len(), page.header.revision);
    }
    println!("{} deleted", client.delete_prefix("user:").await?.deleted);
    Ok(())
}

async fn watching_changes(client: &Client) -> Done {
    use futures::TryStreamExt;
    use larder_client::WatchOptions;

    let users = WatchOptions { prefix: "user:".into(), ..WatchOptions::default() };
    let mut changes = client.watch(users).await?;
    client.set("user:1", "ann").await?;
    // With `while let`, every change follows.
    if let Some(change) = changes.try_next().await? {
        println!("{:?} {}", change.key, change.reason.as_str());
        // Store `change.position`, and a later watch continues there.
    }
    Ok(())
}

async fn loading_a_missing_key_once(client: &Client) -> Done {
    use larder_client::{ClientError, FillOptions, Ttl};
    use std::time::Duration;

    let options = FillOptions {
        ttl: Ttl::After(Duration::from_secs(60)),
        refresh: Duration::from_secs(5), // one client renews it early, and nobody waits
        max_wait: Some(Duration::from_secs(2)), // then the error has `is_max_wait`
        ..FillOptions::default()
    };
    let load = || async { Ok::<_, ClientError>("from the database") };
    println!("{:?}", client.get_or_load_shared("user:7", options, load).await?);
    let load = |missing: Vec<_>| async {
        Ok::<_, ClientError>(missing.into_iter().map(|key| (key, "from one query")))
    };
    println!("{:?}", client.get_or_load_many(["user:7", "user:8"], options, load).await?);
    println!("{:?}", client.load_stats());
    Ok(())
}

async fn locks(client: &Client) -> Done {
    use larder_client::{LockOptions, Operation, Txn};

    let lock = client.lock("report", LockOptions::default()).await?; // kept until it is dropped
    let write = Txn::new().when(lock.is_mine()).then(Operation::set("report:1", "done"));
    if !client.txn(write).await?.succeeded {
        println!("the lock was lost");
    }
    lock.unlock().await?;
    Ok(())
}

async fn a_near_cache(client: &Client) -> Done {
    use larder_client::NearOptions;
    use std::time::Duration;

    let options = NearOptions { max_staleness: Duration::from_secs(1), ..NearOptions::default() };
    let near = client.near_cache(options).await?;
    for _ in 0..1000 {
        near.get("greeting").await?;
    }
    println!("{:?}", near.stats());
    Ok(())
}

async fn keyspaces(client: &Client) -> Done {
    use larder_client::{KeyspaceChange, KeyspaceOptions, Policy};

    let options = KeyspaceOptions { cap_bytes: 64 << 20, policy: Policy::Volatile };
    client.create_keyspace("sessions", options).await?;
    let sessions = client.keyspace("sessions"); // the same methods, in that keyspace
    match sessions.set("token", "1").await {
        Err(error) if error.is_no_room() => println!("full: {error}"),
        set => println!("version {}", set?.version),
    }
    for keyspace in client.keyspaces().await?.keyspaces {
        println!("{}: {} keys, {} evicted", keyspace.name, keyspace.keys, keyspace.evictions);
    }
    let change = KeyspaceChange { policy: Some(Policy::VolatileTtl), ..KeyspaceChange::default() };
    client.set_keyspace("sessions", change).await?;
    client.flush_keyspace("sessions").await?;
    client.drop_keyspace("sessions").await?;
    Ok(())
}

async fn limits(client: &Client) -> Done {
    client.set_limits(1 << 30, false).await?;
    let limits = client.limits().await?;
    println!("{} of {} bytes", limits.bytes, limits.effective_cap_bytes);
    client.set_limits(0, false).await?;
    Ok(())
}

async fn how_fresh_a_read_is(client: &Client) -> Done {
    use larder_client::Consistency;
    use std::time::Duration;

    client.get_with("greeting", Consistency::Lease).await?;
    client.get_with("greeting", Consistency::LOCAL).await?;
    // Pass the revision of your last write to read it from any node.
    let revision = client.set("greeting", "hello").await?.header.revision;
    let max_staleness = Some(Duration::from_secs(1));
    let fresh = Consistency::Local { min_revision: revision, max_staleness };
    client.get_with("greeting", fresh).await?;
    Ok(())
}

async fn pipelines(client: &Client) -> Done {
    use larder_client::PipelineOptions;

    let pipeline = client.pipeline(PipelineOptions::default()).await?;
    let mut sums = Vec::new();
    for _ in 0..10_000 {
        sums.push(pipeline.increment("visits", 1).await?); // waits only while 1,024 are in flight
    }
    for sum in sums {
        println!("{}", sum.await?.value); // each has its own outcome
    }
    if let Err(broken) = pipeline.finish().await {
        println!(
            "may have been applied: {:?}; surely not: {:?}",
            broken.unknown, broken.not_applied
        );
    }
    Ok(())
}

async fn exactly_once(client: &Client) -> Done {
    let once = client.exactly_once(); // the first write opens a session
    let sum = once.increment("payments", 1).await?;
    println!("{}", sum.value);
    once.close_session().await?; // or just drop it
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_examples_of_the_guide_run() {
    let cluster = Cluster::start(&Options::default()).await;
    let endpoints = cluster.nodes.iter().map(Node::endpoint).collect::<Vec<_>>().join(",");
    let endpoints = larder_client::Endpoint::list(&endpoints).unwrap();
    let patient =
        larder_client::Options { timeout: crate::harness::PATIENCE, ..Default::default() };
    let client = Client::new(endpoints, patient).unwrap();
    client.set("greeting", "hello").await.unwrap();
    time_to_live(&client).await.unwrap();
    conditions(&client).await.unwrap();
    transactions(&client).await.unwrap();
    lists_sets_and_sorted_sets(&client).await.unwrap();
    ranges(&client).await.unwrap();
    watching_changes(&client).await.unwrap();
    loading_a_missing_key_once(&client).await.unwrap();
    locks(&client).await.unwrap();
    a_near_cache(&client).await.unwrap();
    keyspaces(&client).await.unwrap();
    limits(&client).await.unwrap();
    how_fresh_a_read_is(&client).await.unwrap();
    pipelines(&client).await.unwrap();
    exactly_once(&client).await.unwrap();
}

#[test]
fn the_guide_shows_the_examples_as_they_run() {
    let examples: Vec<&str> = GUIDE.split("```rust\n").skip(1).collect();
    let is_example = |line: &&str| line.starts_with("async fn") && line.ends_with("-> Done {");
    assert_eq!(examples.len(), 1 + THIS.lines().filter(is_example).count());
    for example in examples {
        let example = example.split("```").next().unwrap();
        let indented =
            |line: &str| if line.is_empty() { "\n".into() } else { format!("    {line}\n") };
        let code: String = example.lines().map(indented).collect();
        assert!(THIS.contains(&code), "tests/quick/nodes/guide.rs does not have:\n{code}");
    }
}
