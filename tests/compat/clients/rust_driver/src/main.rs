//! The driver of the Rust client for test_scenarios.py. driver.py defines the protocol.

mod background;
mod calls;
mod loads;

use std::{
    collections::{HashMap, HashSet},
    env, io,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, TryStreamExt, future::try_join_all};
use larder_client::{
    BatchOutcome, Change, Client, ClientError, ClientKeys, Compare, Condition, Endpoint,
    FillOptions, Lock, LockOptions, NearCache, Operation, Options, Relation, ScanOptions,
    SetOptions, Txn, WatchOptions,
};
use tokio::{task::JoinHandle, time::timeout};

use background::Background;

type Reply = Result<Vec<String>, ClientError>;

#[derive(Default)]
struct Counting {
    stopped: AtomicBool,
    sums: Mutex<Vec<i64>>,
    failed: AtomicUsize,
}

struct Driver {
    /// Has no session. In a session, a batch needs one hash slot, and a retry would hide a write
    /// that a scan has blocked.
    plain: Client,
    client: Client,
    background: Background,
    counting: Arc<Counting>,
    counters: Vec<JoinHandle<()>>,
    locks: HashMap<String, Lock>,
    near: Option<NearCache>,
    watcher: Option<JoinHandle<()>>,
    changes: Arc<Mutex<Vec<Result<String, ClientError>>>>,
}

fn number(word: &str) -> u64 {
    word.parse().expect("the scenarios send a number")
}

fn millis(word: &str) -> Duration {
    Duration::from_millis(number(word))
}

fn text(bytes: impl AsRef<[u8]>) -> String {
    String::from_utf8_lossy(bytes.as_ref()).into_owned()
}

fn own(word: &str) -> String {
    word.to_owned()
}

fn with_prefix(prefix: &str) -> ScanOptions {
    ScanOptions { prefix: own(prefix).into(), ..ScanOptions::default() }
}

fn watching(prefix: &str) -> WatchOptions {
    WatchOptions { prefix: own(prefix).into(), ..WatchOptions::default() }
}

fn value_of(change: Change) -> String {
    if change.is_collection { own("*") } else { change.entry.map_or(own("-"), |e| text(e.value)) }
}

fn keys() -> Result<Option<ClientKeys>, ClientError> {
    let name = env::var("LARDER_TLS_NAME").unwrap_or(own(ClientKeys::DEFAULT_NAME));
    match (env::var("LARDER_KEYS_DIR"), env::var("LARDER_TOKEN")) {
        (Ok(dir), _) => ClientKeys::open(Path::new(&dir), &name).map(Some),
        (_, Ok(token)) => ClientKeys::token_only(&token).map(Some),
        _ => Ok(None),
    }
}

impl Driver {
    fn connect(keyspace: &str, timeout: Duration, idle: Duration) -> Result<Self, ClientError> {
        let endpoints = Endpoint::list(&env::var("LARDER_ENDPOINTS").unwrap_or_default())?;
        let options = Options { keys: keys()?, timeout, session_idle: idle, ..Options::default() };
        let plain = Client::new(endpoints, options)?.keyspace(keyspace);
        Ok(Self {
            client: plain.exactly_once(),
            plain,
            background: Background::default(),
            counting: Arc::default(),
            counters: Vec::new(),
            locks: HashMap::new(),
            near: None,
            watcher: None,
            changes: Arc::default(),
        })
    }

    async fn execute(&mut self, words: &[&str]) -> Reply {
        let client = self.client.clone();
        Ok(match *words {
            ["close"] => {
                client.close_session().await?;
                // A client has no `close`. Its connections end with its last clone.
                self.plain = Client::new(client.endpoints(), Options::default())?;
                self.client = self.plain.exactly_once();
                vec![]
            }
            ["get", key] => {
                client.get(own(key)).await?.found.iter().map(|found| text(&found.value)).collect()
            }
            ["set", key, value] => client.set(own(key), own(value)).await.map(|_| vec![])?,
            ["create", key, value] => {
                let absent = SetOptions { condition: Condition::IfAbsent, ..SetOptions::default() };
                client.set_with(own(key), own(value), absent).await.map(|_| vec![])?
            }
            ["delete", key] => vec![client.delete(own(key)).await?.deleted.to_string()],
            ["incr", key] => vec![client.increment(own(key), 1).await?.value.to_string()],
            ["set-many", value, ref keys @ ..] => {
                let sets = keys.iter().map(|key| Operation::set(own(key), own(value)));
                self.batch(sets.collect()).await?
            }
            ["get-many", ref keys @ ..] => {
                self.batch(keys.iter().map(|key| Operation::get(own(key))).collect()).await?
            }
            ["swap", key, old, new] => {
                self.set_if(Compare::value(own(key), Relation::Equal, own(old)), key, new).await?
            }
            ["scan", prefix] => {
                client.scan(with_prefix(prefix)).map_ok(|e| text(e.key)).try_collect().await?
            }
            ["scan-incr", prefix, key] => {
                let (mut scan, mut sum) = (self.plain.scan(with_prefix(prefix)), 0);
                while scan.try_next().await?.is_some() {
                    sum = self.plain.increment(own(key), 1).await?.value;
                }
                vec![sum.to_string()]
            }
            ["count-start", key, threads] => self.start_counting(key, number(threads)),
            ["count-progress"] => vec![self.counting.sums.lock().unwrap().len().to_string()],
            ["count-stop"] => self.stop_counting().await,
            ["lock", name, ttl, wait] => {
                let options = LockOptions { ttl: millis(ttl), wait: millis(wait) };
                let lock = client.lock(own(name), options).await?;
                let token = lock.token().to_string();
                self.locks.insert(own(name), lock);
                vec![token]
            }
            ["lock-cancel", name, ttl, after] => {
                let options = LockOptions { ttl: millis(ttl), ..LockOptions::default() };
                let ended = timeout(millis(after), client.lock(own(name), options)).await;
                ended.ok().transpose()?.iter().map(|lock| lock.token().to_string()).collect()
            }
            ["lock-lost", name] => {
                vec![self.locks[name].lost().now_or_never().is_some().to_string()]
            }
            ["lock-set", name, key, value] => {
                self.set_if(self.locks[name].is_mine(), key, value).await?
            }
            ["unlock", name] => self.locks.remove(name).unwrap().unlock().await.map(|()| vec![])?,
            ["watch", prefix] => self.watch(prefix).await?,
            ["watch-values"] => self.changes.lock().unwrap().iter().cloned().collect::<Reply>()?,
            ["watch-many", key, count] => self.watch_many(key, number(count)).await?,
            ["load", key, value, threads, _] => self.load(key, value, number(threads)).await?,
            ["load-fail", key] => {
                let options = FillOptions { lease: Duration::from_secs(600), ..Default::default() };
                let failure = ClientError::Invalid(own("the loader has failed"));
                let load = || async { Err::<String, _>(failure.clone()) };
                match client.get_or_load(own(key), options, load).await {
                    Err(error) if error == failure => vec![],
                    other => vec![text(other?)],
                }
            }
            ["stats" | "misses" | "near" | "near-get" | "near-stats" | "near-speed", ..] => {
                loads::execute(&client, &mut self.near, words).await?
            }
            _ => self.background.execute(&client, words),
        })
    }

    async fn batch(&self, operations: Vec<Operation>) -> Reply {
        let mut values = Vec::new();
        for result in self.plain.batch(operations).await?.results {
            if let BatchOutcome::Get(get) = result? {
                values.push(get.found.map_or(own("-"), |found| text(found.value)));
            }
        }
        Ok(values)
    }

    async fn set_if(&self, compare: Compare, key: &str, value: &str) -> Reply {
        let txn = Txn::new().when(compare).then(Operation::set(own(key), own(value)));
        Ok(vec![self.client.txn(txn).await?.succeeded.to_string()])
    }

    fn start_counting(&mut self, key: &str, tasks: u64) -> Vec<String> {
        self.counting = Arc::default();
        for _ in 0..tasks {
            let (client, counting, key) = (self.client.clone(), self.counting.clone(), own(key));
            self.counters.push(tokio::spawn(async move {
                while !counting.stopped.load(SeqCst) {
                    match client.increment(key.clone(), 1).await {
                        Ok(sum) => counting.sums.lock().unwrap().push(sum.value),
                        Err(error) => {
                            eprintln!("{error}");
                            counting.failed.fetch_add(1, SeqCst);
                        }
                    }
                }
            }));
        }
        vec![]
    }

    async fn stop_counting(&mut self) -> Vec<String> {
        self.counting.stopped.store(true, SeqCst);
        try_join_all(self.counters.drain(..)).await.expect("the tasks do not panic");
        let sums = self.counting.sums.lock().unwrap();
        let distinct = sums.iter().collect::<HashSet<_>>().len();
        [sums.len(), distinct, self.counting.failed.load(SeqCst)].map(|n| n.to_string()).into()
    }

    async fn watch(&mut self, prefix: &str) -> Reply {
        let mut watch = self.client.watch(watching(prefix)).await?;
        self.changes = Arc::default();
        let changes = self.changes.clone();
        let watcher = tokio::spawn(async move {
            while let Some(change) = watch.next().await {
                changes.lock().unwrap().push(change.map(value_of));
            }
        });
        self.watcher.replace(watcher).inspect(JoinHandle::abort);
        Ok(vec![])
    }

    async fn watch_many(&self, key: &str, count: u64) -> Reply {
        let mut watches = Vec::new();
        for _ in 0..count {
            watches.push(self.client.watch(watching(key)).await?);
        }
        self.client.scan(with_prefix(key)).try_next().await?;
        self.client.increment(own(key), 1).await?;
        let mut values = Vec::new();
        for watch in &mut watches {
            values.extend(watch.try_next().await?.map(value_of));
        }
        Ok(values)
    }

    /// The loader needs no delay: all calls have sent their read before any of them loads.
    async fn load(&self, key: &str, value: &str, tasks: u64) -> Reply {
        let loads = AtomicUsize::new(0);
        let load = || async {
            loads.fetch_add(1, SeqCst);
            Ok::<_, ClientError>(own(value))
        };
        let calls = (0..tasks).map(|_| self.client.get_or_load(own(key), Default::default(), load));
        let values = try_join_all(calls).await?.into_iter().map(text);
        Ok([loads.load(SeqCst).to_string()].into_iter().chain(values).collect())
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.watcher.iter().chain(&self.counters).for_each(JoinHandle::abort);
    }
}

fn line_of(reply: Reply) -> String {
    match reply {
        Ok(words) => [vec![own("ok")], words].concat().join(" "),
        Err(error) => format!("error {} {} {error}", error.applied(), error.reason()),
    }
}

#[tokio::main]
async fn main() {
    let mut driver = None;
    for line in io::stdin().lines() {
        let line = line.expect("the scenarios send text");
        let reply = match line.split(' ').collect::<Vec<_>>()[..] {
            ["connect", keyspace, timeout, idle] => {
                Driver::connect(keyspace, millis(timeout), millis(idle)).map(|connected| {
                    driver = Some(connected);
                    vec![]
                })
            }
            ["result", id, wait] => {
                let driver = driver.as_mut().expect("`connect` comes first");
                println!("{}", driver.background.result(id, millis(wait)).await);
                continue;
            }
            ref words => driver.as_mut().expect("`connect` comes first").execute(words).await,
        };
        println!("{}", line_of(reply));
    }
}
