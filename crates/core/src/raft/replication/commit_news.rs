//! Piggybacks the commit index on the next entry, instead of sending it in a request of its own.
//!
//! # Purpose
//! openraft tells each member of every commit, by a request without entries if no entry follows at
//! once. Such a request costs its receiver, and the leader that reads the answer, as much as one
//! with an entry. Under load an entry follows within a moment and carries the same news. So this
//! module holds a request without entries back for [`MAX_DELAY`].
//!
//! # Edge cases
//! - A member that waits for a commit does not wait longer: [`CommitNews::wanted`] releases what is
//!   held back.
//! - The first request of a stream is never held back. openraft may need its answer to find out
//!   which entries the member has.

use std::{pin::pin, time::Duration};

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::{sync::watch, time::sleep};

use crate::raft::types::TypeConfig;

/// The longest that a request without entries is held back. Timers count whole milliseconds.
const MAX_DELAY: Duration = Duration::from_millis(1);

type Request = AppendEntriesRequest<TypeConfig>;

/// The commits that are held back from the members.
#[derive(Debug, Default)]
pub(crate) struct CommitNews {
    wanted: watch::Sender<()>,
}

impl CommitNews {
    /// Sends the held requests at once, because a member waits for a commit.
    pub(crate) fn wanted(&self) {
        self.wanted.send_replace(());
    }

    /// Filters the requests for one member: a request without entries is dropped if another request
    /// follows within `MAX_DELAY`.
    pub(crate) fn join<S>(&self, requests: S) -> impl Stream<Item = Request> + Send + use<S>
    where
        S: Stream<Item = Request> + Send + Unpin,
    {
        let held = Held { requests: requests.fuse(), wanted: self.wanted.subscribe() };
        stream::unfold(held, async |mut held| Some((held.next().await?, held)))
    }
}

/// The state of one stream that `join` filters.
struct Held<S> {
    requests: stream::Fuse<S>,
    wanted: watch::Receiver<()>,
}

impl<S: Stream<Item = Request> + Unpin> Held<S> {
    async fn next(&mut self) -> Option<Request> {
        let mut request = self.requests.next().await?;
        if !request.entries.is_empty() {
            return Some(request);
        }
        let mut over = pin!(sleep(MAX_DELAY));
        loop {
            tokio::select! {
                biased;
                next = self.requests.next() => match next {
                    Some(next) => request = next,
                    None => return Some(request),
                },
                _ = self.wanted.changed() => return Some(request),
                () = &mut over => return Some(request),
            }
            if !request.entries.is_empty() {
                return Some(request);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::{EntryPayload, Vote};
    use tokio::{sync::mpsc, time::Instant};
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::raft::{convert, types::Entry};

    /// A request with this commit, and perhaps the entry after it.
    fn request(commit: u64, with_entry: bool) -> Request {
        let entry = Entry { log_id: convert::log_id(1, commit + 1), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(convert::log_id(1, commit)),
            entries: if with_entry { vec![entry] } else { Vec::new() },
            leader_commit: Some(convert::log_id(1, commit)),
        }
    }

    fn commit(request: Option<Request>) -> Option<u64> {
        request.and_then(|request| request.leader_commit).map(|at| at.index)
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_entry_carries_the_commit() {
        let news = CommitNews::default();
        let (requests, queue) = mpsc::unbounded_channel();
        let mut sent = std::pin::pin!(news.join(UnboundedReceiverStream::new(queue)));
        for request in [request(1, true), request(2, false), request(3, false), request(4, true)] {
            requests.send(request).unwrap();
        }
        assert_eq!(commit(sent.next().await), Some(1));
        assert_eq!(commit(sent.next().await), Some(4));
        let begin = Instant::now();
        requests.send(request(5, false)).unwrap();
        assert_eq!(sent.next().now_or_never().map(commit), None, "an entry may follow");
        assert_eq!(commit(sent.next().await), Some(5));
        assert!(begin.elapsed() <= 2 * MAX_DELAY);
        requests.send(request(6, false)).unwrap();
        drop(requests);
        assert_eq!(commit(sent.next().await), Some(6), "nothing is lost at the end");
        assert!(sent.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_waits_learns_of_the_commit_at_once() {
        let news = CommitNews::default();
        let (requests, queue) = mpsc::unbounded_channel();
        let mut sent = std::pin::pin!(news.join(UnboundedReceiverStream::new(queue)));
        requests.send(request(1, false)).unwrap();
        assert_eq!(sent.next().now_or_never().map(commit), None);
        news.wanted();
        assert_eq!(sent.next().now_or_never().map(commit), Some(Some(1)));
        // openraft may pass the commit on after the member has asked for it.
        news.wanted();
        requests.send(request(2, false)).unwrap();
        assert_eq!(sent.next().now_or_never().map(commit), Some(Some(2)));
    }
}
