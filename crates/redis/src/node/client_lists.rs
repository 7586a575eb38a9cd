//! Limits the replies to CLIENT LIST that a node builds at the same time.
//!
//! Such a reply is built before its size is known, so it cannot wait for its memory first.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use crate::{admission::audit, error::NodeRef};

const MAX_LISTS: usize = 4;
/// For how long lists leave out a member after a timeout. Otherwise each would spend its turn on
/// waiting.
const SILENCE: Duration = Duration::from_millis(500);

pub(crate) struct ClientLists {
    turns: Semaphore,
    /// When a request to a member has last timed out, by its Raft id.
    silent: Mutex<HashMap<u64, Instant>>,
}

impl ClientLists {
    pub(crate) fn new() -> Self {
        Self { turns: Semaphore::new(MAX_LISTS), silent: Mutex::default() }
    }

    pub(crate) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        let turn = self.turns.acquire().await.ok();
        audit::allow(usize::MAX / 2);
        turn
    }

    pub(crate) fn note_silence(&self, member: &NodeRef) {
        self.silent.lock().insert(member.id, Instant::now());
    }

    pub(crate) fn skips(&self, member: &NodeRef) -> bool {
        self.silent.lock().get(&member.id).is_some_and(|at| at.elapsed() < SILENCE)
    }
}
