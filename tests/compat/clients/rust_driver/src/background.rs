//! Calls that run while the driver reads further commands.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use larder_client::{Client, ClientError, FillOptions};
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use crate::{Reply, calls, line_of, millis, own, text};

const ENDED: &str = "error UNKNOWN ENDED";

#[derive(Default)]
pub struct Background {
    /// Each task returns the line of its result.
    running: HashMap<String, JoinHandle<String>>,
    results: HashMap<String, String>,
    loaders: HashMap<String, Arc<Loader>>,
}

/// Counts its runs, and waits for its outcome.
#[derive(Default)]
struct Loader {
    runs: AtomicUsize,
    queries: Mutex<Vec<String>>,
    outcome: watch::Sender<Option<Result<String, ClientError>>>,
}

impl Loader {
    async fn load(&self) -> Result<String, ClientError> {
        self.runs.fetch_add(1, SeqCst);
        let mut outcome = self.outcome.subscribe();
        let decided = outcome.wait_for(Option::is_some).await.expect("the sender lives");
        decided.clone().expect("it is decided")
    }

    async fn load_many(&self, keys: Vec<String>) -> Result<Vec<(String, String)>, ClientError> {
        self.queries.lock().unwrap().push(keys.join(","));
        let (value, rows) = (self.load().await?, keys.into_iter());
        Ok(rows.filter(|key| !key.ends_with("none")).map(|key| (key, value.clone())).collect())
    }
}

pub fn loader_error() -> ClientError {
    ClientError::Invalid(own("the loader has failed"))
}

fn result_line(reply: Reply) -> String {
    if reply == Err(loader_error()) { own("error NO LOADER") } else { line_of(reply) }
}

impl Background {
    pub fn execute(&mut self, client: &Client, words: &[&str]) -> Vec<String> {
        match *words {
            ["calls"] => return calls::NAMES.iter().map(|name| own(name)).collect(),
            ["begin", id, deadline, name, prefix] => {
                let deadline = if deadline == "0" { Duration::MAX } else { millis(deadline) };
                let call = timeout(deadline, calls::run(client.clone(), own(name), own(prefix)));
                let line = |done: Result<(), _>| result_line(done.map(|()| vec![]));
                let task = tokio::spawn(async move { call.await.map_or(own(ENDED), line) });
                self.running.insert(own(id), task);
            }
            ["begin-load", id, key, lease, refresh, fail_open, max_wait, deadline] => {
                let deadline = if deadline == "0" { Duration::MAX } else { millis(deadline) };
                let options = FillOptions {
                    lease: millis(lease),
                    refresh: millis(refresh),
                    fail_open: fail_open == "true",
                    max_wait: Some(millis(max_wait)).filter(|wait| !wait.is_zero()),
                    ..FillOptions::default()
                };
                let (client, key) = (client.clone(), own(key));
                let loader = self.loaders.entry(own(id)).or_default().clone();
                let task = tokio::spawn(async move {
                    let loading = client.get_or_load_shared(key, options, || loader.load());
                    let Ok(loaded) = timeout(deadline, loading).await else { return own(ENDED) };
                    result_line(loaded.map(|value| vec![text(value)]).map_err(Arc::unwrap_or_clone))
                });
                self.running.insert(own(id), task);
            }
            ["begin-load-many", id, ref keys @ ..] => {
                let (client, keys) =
                    (client.clone(), Vec::from_iter(keys.iter().copied().map(own)));
                let loader = self.loaders.entry(own(id)).or_default().clone();
                let task = tokio::spawn(async move {
                    let load = |keys: Vec<_>| loader.load_many(keys.iter().map(text).collect());
                    let loaded = client.get_or_load_many(keys.clone(), Default::default(), load);
                    result_line(loaded.await.map_err(Arc::unwrap_or_clone).map(|values| {
                        let word = |key: &String| values.get(key.as_bytes()).map_or(own("-"), text);
                        keys.iter().map(word).collect()
                    }))
                });
                self.running.insert(own(id), task);
            }
            ["loaded-keys", id] => return self.loaders[id].queries.lock().unwrap().clone(),
            ["loader-returns", id, value] => self.decide(id, Ok(own(value))),
            ["loader-fails", id] => self.decide(id, Err(loader_error())),
            ["loads", id] => return vec![self.loaders[id].runs.load(SeqCst).to_string()],
            ["cancel", id] => self.running.get(id).into_iter().for_each(JoinHandle::abort),
            _ => panic!("unknown command {words:?}"),
        }
        vec![]
    }

    fn decide(&self, id: &str, outcome: Result<String, ClientError>) {
        self.loaders[id].outcome.send_replace(Some(outcome));
    }

    pub async fn result(&mut self, id: &str, wait: Duration) -> String {
        if let Some(task) = self.running.get_mut(id) {
            let line = match timeout(wait, task).await {
                Err(_) => return own("ok pending"),
                Ok(Err(error)) if error.is_cancelled() => own(ENDED),
                Ok(line) => line.expect("the calls do not panic"),
            };
            self.running.remove(id);
            self.results.insert(own(id), line);
        }
        self.results[id].clone()
    }
}
