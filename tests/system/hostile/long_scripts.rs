//! Far more clients repeat a long script than a node can run within their deadline.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures::future::select_all;
use tokio::time::timeout;

use crate::{
    harness::{Installation, PATIENCE},
    shards::resp::Redis,
};

/// Each script takes 100 ms of CPU time, and keeps so many pieces of 100 kB.
async fn scripts_keep_finishing(pieces: usize) {
    /// More than finish before the first deadline.
    const FINISHED: usize = 40;
    let all = Installation::prepare(&[1], &["--memory-limit=512Mi"]).started().await;
    let script = format!(
        "EVAL \"local kept = {{}} for n = 1, {pieces} do kept[n] = ('x'):rep(100000) .. n end \
         while os.clock() < 0.1 do end return 1\" 0"
    );
    let finished = AtomicUsize::new(0);
    let repeat = async || {
        let mut client = Redis::connect(&all, 0).await;
        while finished.load(Relaxed) < FINISHED {
            let reply = client.ask(&script).await;
            assert!(reply == "1" || reply.starts_with("-TRYAGAIN"), "{reply}");
            finished.fetch_add(usize::from(reply == "1"), Relaxed);
        }
    };
    let done = timeout(PATIENCE, select_all((0..300).map(|_| Box::pin(repeat())))).await;
    assert!(done.is_ok(), "only {finished:?} scripts have finished");
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_that_share_the_cpu_keep_finishing() {
    scripts_keep_finishing(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_that_wait_for_memory_keep_finishing() {
    scripts_keep_finishing(100).await;
}
