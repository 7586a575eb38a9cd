//! Calls that run while the driver reads further commands.

use std::{
    collections::HashMap,
    sync::{
        Arc,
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
    outcome: watch::Sender<Option<Result<String, ClientError>>>,
}

impl Loader {
    async fn load(&self) -> Result<String, ClientError> {
        self.runs.fetch_add(1, SeqCst);
        let mut outcome = self.outcome.subscribe();
        let decided = outcome.wait_for(Option::is_some).await.expect("the sender lives");
        decided.clone().expect("it is decided")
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
            ["begin-load", id, key, lease, refresh, fail_open] => {
                let options = FillOptions {
                    lease: millis(lease),
                    refresh: millis(refresh),
                    fail_open: fail_open == "true",
                    ..FillOptions::default()
                };
                let (client, key) = (client.clone(), own(key));
                let loader = self.loaders.entry(own(id)).or_default().clone();
                let task = tokio::spawn(async move {
                    let loaded = client.get_or_load(key, options, || loader.load()).await;
                    result_line(loaded.map(|value| vec![text(value)]))
                });
                self.running.insert(own(id), task);
            }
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
