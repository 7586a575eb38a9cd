//! Makes Valkey acknowledge a write once a majority has it on disk, as Larder does.
//!
//! A replica of Valkey 9 reports an fsync only when the primary asks the next time, or after one
//! second. So a `WAITAOF` that no other write follows takes up to a second. That delay is not the
//! cost of durability, and [`Prompter`] removes it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use larder::net::{Connector, RedisConnection};
use tokio::{
    task::JoinHandle,
    time::{MissedTickBehavior, interval, timeout},
};

use super::{
    TIMEOUT,
    system::{Running, System},
};

/// Waits without a time limit for an fsync on the primary and on one replica.
pub(crate) const WAITAOF: [&[u8]; 4] = [b"WAITAOF", b"1", b"1", b"0"];

/// The time between two prompts.
pub(crate) const PERIOD_MS: u64 = 2;

/// A client that makes the primary ask its replicas for their offsets, until it is dropped.
pub(crate) struct Prompter(JoinHandle<()>);

impl Prompter {
    /// `None` for every system but Valkey.
    pub(crate) async fn start(running: &Running) -> Result<Option<Self>> {
        if running.system != System::Valkey {
            return Ok(None);
        }
        let stream = timeout(TIMEOUT, Connector::system(&running.redis(0)).open()).await?;
        let mut connection = RedisConnection::new(stream.context("cannot connect to Valkey")?);
        Ok(Some(Self(tokio::spawn(async move {
            let mut ticks = interval(Duration::from_millis(PERIOD_MS));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticks.tick().await;
                // There are two replicas, so the primary blocks for 1 ms and asks both.
                connection.send(&[b"WAIT", b"3", b"1"]);
                if connection.reply(|_| ()).await.is_err() {
                    return;
                }
            }
        }))))
    }
}

impl Drop for Prompter {
    fn drop(&mut self) {
        self.0.abort();
    }
}
