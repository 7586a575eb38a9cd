//! The changes that the source reports, by its keyspace notifications.
//!
//! A notification only names a key. The import then reads the key as it is.

use std::{
    collections::{HashSet, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};

use super::source::{Link, Reply, Source, Trouble};

/// The most changed keys that may wait. Beyond that, comparing all keys is quicker.
const MAX_CHANGED_KEYS: usize = 1_000_000;
/// After this time without a message, the source gets a PING. If a PING is unanswered by then, the
/// subscription fails.
const SILENCE: Duration = Duration::from_secs(20);

/// The changed keys of the source. Dropping this value ends the subscriptions.
#[derive(Default)]
pub(super) struct Changes {
    state: Arc<State>,
    /// Sends barriers to the task of each primary.
    barriers: Vec<mpsc::UnboundedSender<Barrier>>,
    tasks: JoinSet<()>,
}

/// A request to signal once all changes that a primary has made so far have arrived.
type Barrier = oneshot::Sender<()>;

#[derive(Default)]
struct State {
    changed: Mutex<Changed>,
    /// Notified when a key is added, and when a subscription ends.
    wakeup: Notify,
}

#[derive(Default)]
struct Changed {
    keys: HashSet<Bytes>,
    /// Set once a subscription has ended, so that changes may be missing: the reason.
    lost: Option<String>,
}

impl State {
    fn with<T>(&self, use_it: impl FnOnce(&mut Changed) -> T) -> T {
        use_it(&mut self.changed.lock())
    }
}

impl Changes {
    /// Subscribes to one primary's changes of keys with this prefix. All changes from now on are
    /// reported, if the primary has keyspace notifications enabled.
    pub(super) async fn subscribe(
        &mut self,
        source: &Source,
        prefix: &[u8],
    ) -> Result<(), Trouble> {
        let mut link = source.connect().await?;
        let channels = format!("__keyevent@{}__:*", source.address.database);
        let Reply::Array(3) = link.ask(&[b"PSUBSCRIBE", channels.as_bytes()]).await? else {
            return Err(link.unexpected("PSUBSCRIBE"));
        };
        // Skip the three elements of the confirmation.
        for _ in 0..3 {
            link.reply().await?;
        }
        let (shared, prefix) = (self.state.clone(), prefix.to_owned());
        let (barriers, asked) = mpsc::unbounded_channel();
        self.barriers.push(barriers);
        self.tasks.spawn(async move {
            let why = match listen(link, &shared, asked, &prefix).await {
                Err(Trouble::Source(why)) => why,
                Err(Trouble::Final(failure)) => failure.to_string(),
                Ok(()) => format!("more than {MAX_CHANGED_KEYS} changed keys wait"),
            };
            shared.with(|changed| changed.lost = Some(why));
            shared.wakeup.notify_one();
        });
        Ok(())
    }

    /// Takes up to `most` of the keys that have changed, and more if too many would be left.
    ///
    /// # Errors
    /// If changes were lost, so that all keys must be compared.
    pub(super) fn take(&self, most: usize) -> Result<Vec<Bytes>, Trouble> {
        self.state.with(|changed| match &changed.lost {
            Some(why) => Err(Trouble::Source(why.clone())),
            None if changed.keys.len() <= most => {
                Ok(mem::take(&mut changed.keys).into_iter().collect())
            }
            None => {
                let count = most.max(changed.keys.len().saturating_sub(MAX_CHANGED_KEYS / 2));
                Ok(changed.keys.extract_if(|_| true).take(count).collect())
            }
        })
    }

    /// Waits until [`Changes::take`] returns something.
    pub(super) async fn wait_for_any(&self) {
        while self.state.with(|changed| changed.keys.is_empty() && changed.lost.is_none()) {
            self.state.wakeup.notified().await;
        }
    }

    /// Waits until all changes that the source has made so far have arrived.
    pub(super) async fn caught_up(&self) {
        for barriers in &self.barriers {
            let (barrier, passed) = oneshot::channel();
            // If the subscription has ended, `take` says so.
            let _ = barriers.send(barrier);
            let _ = passed.await;
        }
    }
}

/// Collects the changed keys of one primary, and answers the barriers from `asked`. Returns `Ok`
/// only if too many keys wait.
async fn listen(
    mut link: Link,
    state: &State,
    mut asked: mpsc::UnboundedReceiver<Barrier>,
    prefix: &[u8],
) -> Result<(), Trouble> {
    // The unanswered PINGs, each with its barrier, if any. A PONG comes after all earlier changes.
    let mut pings: VecDeque<Option<Barrier>> = VecDeque::new();
    loop {
        // `Err` is no error here, but a new barrier.
        let next = async {
            tokio::select! {
                Some(barrier) = asked.recv() => Err(barrier),
                reply = link.next() => Ok(reply),
            }
        };
        let count = match timeout(SILENCE, next).await {
            Ok(Ok(reply)) => match reply? {
                Reply::Array(count) => count,
                _ => return Err(link.unexpected("PSUBSCRIBE")),
            },
            Err(_) if !pings.is_empty() => {
                return Err(Trouble::Source(format!("the source is silent for {SILENCE:?}")));
            }
            // A new barrier, or silence without an unanswered PING.
            silent => {
                link.send(&[b"PING"]);
                pings.push_back(silent.ok().and_then(Result::err));
                continue;
            }
        };
        let mut last = Reply::Missing;
        for _ in 0..count {
            last = link.reply().await?;
        }
        match (count, last) {
            // pmessage, the pattern, the channel, the key
            (4, Reply::Text(key)) if key.starts_with(prefix) => {
                let waiting = state.with(|changed| {
                    changed.keys.insert(key);
                    changed.keys.len()
                });
                state.wakeup.notify_one();
                if waiting > MAX_CHANGED_KEYS {
                    return Ok(());
                }
            }
            // pong, and an empty text
            (2, _) => {
                if let Some(barrier) = pings.pop_front().flatten() {
                    let _ = barrier.send(());
                }
            }
            _ => {}
        }
    }
}
