//! The frozen views that this node's scans read from, and their memory.
//!
//! A scan reads one revision of the state from beginning to end. Streams hold a view while they
//! run. The next page of a scan finds the view of its [`ReadPoint`] here. Views for pages are
//! dropped [`KEPT_FOR`] after their last use, or when there are more than [`MAX_VIEWS`].
//!
//! # Memory
//! A view shares its data with the state until the state replaces or removes it. So all views
//! together keep at most what the state has released since the oldest view was taken. Past a limit,
//! or while the node's memory is short, the oldest views are dropped: writes never wait for a
//! client's scan. A stream that reads from a dropped view ends with the same error as the next page
//! would.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::watch, time::Instant};

use crate::{
    memory::{self, Hold},
    state::View,
    time::UnixMillis,
};

/// The most views that are kept for further pages.
pub const MAX_VIEWS: usize = 16;
/// How long an unused view is kept for the next page.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// What a scan reads: a keyspace at one revision and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadPoint {
    /// The keyspace's number.
    pub keyspace: u32,
    /// The revision.
    pub revision: u64,
    /// The replicated clock, which decides which keys have expired.
    pub clock: UnixMillis,
}

/// A frozen view.
#[derive(Debug, Clone)]
pub(crate) struct ScanView {
    pub(crate) view: Arc<View>,
    /// How many bytes the state had released (replaced or removed) when the view was taken.
    pub(crate) since: u64,
}

/// All frozen views of this node's scans. Other code holds a view only while it reads one chunk, so
/// dropping a view here frees its memory.
#[derive(Debug)]
pub(crate) struct ScanViews {
    kept: Mutex<ViewCache>,
    /// The most bytes that all views may keep in memory.
    limit: u64,
}

impl ScanViews {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { kept: Mutex::default(), limit })
    }

    /// Keeps a view until the returned handle is dropped. `released` counts the bytes that the
    /// state has released.
    pub(crate) fn stream(
        self: &Arc<Self>,
        held: ScanView,
        released: Option<watch::Receiver<u64>>,
    ) -> StreamedView {
        let mut kept = self.kept();
        let number = kept.next;
        kept.next += 1;
        let view = Arc::downgrade(&held.view);
        kept.streamed.insert(number, held);
        if !std::mem::replace(&mut kept.has_cleanup_task, true) {
            tokio::spawn(drop_outdated(Arc::downgrade(self), released));
        }
        StreamedView { number, view, views: Arc::clone(self) }
    }

    /// The view of a read point, if it is still kept.
    pub(crate) fn resume_view(&self, point: ReadPoint) -> Option<ScanView> {
        self.kept().resume_view(point, Instant::now())
    }

    fn kept(&self) -> MutexGuard<'_, ViewCache> {
        self.kept.lock()
    }
}

/// A handle on the view that a scan streams from.
#[derive(Debug)]
pub(crate) struct StreamedView {
    number: u64,
    view: Weak<View>,
    views: Arc<ScanViews>,
}

impl StreamedView {
    /// The view, or `None` if it was dropped because too much has been written since.
    pub(crate) fn view(&self) -> Option<Arc<View>> {
        self.view.upgrade()
    }

    /// Also keeps the view for the next page.
    pub(crate) fn keep(&self, point: ReadPoint) {
        let mut kept = self.views.kept();
        if let Some(held) = kept.streamed.get(&self.number).cloned() {
            kept.keep(point, held, Instant::now());
        }
    }
}

impl Drop for StreamedView {
    fn drop(&mut self) {
        let held = self.views.kept().streamed.remove(&self.number);
        // Frees the memory after the lock is released.
        drop(held);
    }
}

/// Drops views that have expired, and the oldest ones while all together exceed the memory limit.
///
/// Runs as a task until no view is left, because a client may never ask for its next page.
async fn drop_outdated(views: Weak<ScanViews>, mut released: Option<watch::Receiver<u64>>) {
    loop {
        let (gone, next) = {
            let Some(views) = views.upgrade() else { return };
            let mut kept = views.kept();
            let (now, released) =
                (Instant::now(), released.as_ref().map_or(0, |released| *released.borrow()));
            let mut gone = kept.remove_outdated(now, released.saturating_sub(views.limit));
            while let Some(since) = kept.oldest()
                && memory::must_drop(released.saturating_sub(since))
            {
                gone.extend(kept.remove_outdated(now, since + 1));
            }
            let next = kept.oldest().map(|since| (kept.next_expiry(now), since, views.limit));
            kept.has_cleanup_task = next.is_some();
            (gone, next)
        };
        if !gone.is_empty() {
            // Freeing a million values would block the runtime.
            let hold = Hold::garbage();
            drop(tokio::task::spawn_blocking(move || drop((gone, hold))));
        }
        let Some((expiry, since, limit)) = next else { return };
        let outgrown = async {
            let Some(released) = &mut released else { return std::future::pending().await };
            let is_much = |retained| retained > limit || memory::must_drop(retained);
            if released.wait_for(|released| is_much(released.saturating_sub(since))).await.is_err()
            {
                // The state is gone, so it releases nothing more.
                std::future::pending().await
            }
        };
        tokio::select! {
            () = tokio::time::sleep_until(expiry) => {}
            () = outgrown => {}
        }
    }
}

/// The views that running scans read, and those that wait for a next page.
#[derive(Debug, Default)]
struct ViewCache {
    /// For further pages. The least recently used is first.
    pages: VecDeque<Page>,
    /// By the number of their [`StreamedView`].
    streamed: BTreeMap<u64, ScanView>,
    /// The number of the next `StreamedView`.
    next: u64,
    /// Whether the task [`drop_outdated`] runs.
    has_cleanup_task: bool,
}

/// A view that is kept for the next page of a scan.
#[derive(Debug)]
struct Page {
    point: ReadPoint,
    held: ScanView,
    used: Instant,
}

impl ViewCache {
    /// Keeps a view for the next page. If the cache is full, the least recently used view goes.
    fn keep(&mut self, point: ReadPoint, held: ScanView, now: Instant) {
        self.remove_outdated(now, 0);
        self.pages.retain(|one| one.point != point);
        if self.pages.len() == MAX_VIEWS {
            self.pages.pop_front();
        }
        self.pages.push_back(Page { point, held, used: now });
    }

    /// The view of a point, which becomes the most recently used one.
    fn resume_view(&mut self, point: ReadPoint, now: Instant) -> Option<ScanView> {
        self.remove_outdated(now, 0);
        let at = self.pages.iter().position(|one| one.point == point)?;
        let mut one = self.pages.remove(at)?;
        one.used = now;
        let held = one.held.clone();
        self.pages.push_back(one);
        Some(held)
    }

    /// Removes and returns the views that have expired, and those taken before the state had
    /// released `since` bytes.
    fn remove_outdated(&mut self, now: Instant, since: u64) -> Vec<ScanView> {
        let stays = |one: &Page| now.duration_since(one.used) < KEPT_FOR && one.held.since >= since;
        let gone;
        (self.pages, gone) = std::mem::take(&mut self.pages).into_iter().partition(stays);
        let mut gone: Vec<ScanView> = gone.into_iter().map(|one| one.held).collect();
        self.streamed.retain(|_, held| {
            let stays = held.since >= since;
            if !stays {
                gone.push(held.clone());
            }
            stays
        });
        gone
    }

    /// How many bytes the state had released when the oldest view was taken.
    fn oldest(&self) -> Option<u64> {
        self.pages
            .iter()
            .map(|one| &one.held)
            .chain(self.streamed.values())
            .map(|held| held.since)
            .min()
    }

    /// The earliest time at which a view can expire, including views that are kept later.
    fn next_expiry(&self, now: Instant) -> Instant {
        self.pages.front().map_or(now, |oldest| oldest.used) + KEPT_FOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Found, Machine, Query};

    fn point(revision: u64) -> ReadPoint {
        ReadPoint { keyspace: 3, revision, clock: UnixMillis(-7) }
    }

    fn held(since: u64) -> ScanView {
        let Found::View(view) = Machine::new().read(&Query::Scan { keyspace: 0 }).found else {
            panic!("a scan is answered by a view")
        };
        ScanView { view: Arc::new(*view), since }
    }

    #[test]
    fn views_expire_and_the_least_recently_used_one_is_dropped_first() {
        let mut kept = ViewCache::default();
        let begin = Instant::now();
        let second = Duration::from_secs(1);
        for i in 0..MAX_VIEWS as u64 {
            kept.keep(point(i), held(0), begin);
        }
        assert!(kept.resume_view(point(0), begin).is_some());
        kept.keep(point(99), held(0), begin + second);
        assert!(kept.resume_view(point(1), begin).is_none(), "the least recently used view");
        assert!(kept.resume_view(point(0), begin).is_some() && kept.pages.len() == MAX_VIEWS);
        kept.keep(point(99), held(0), begin + second);
        assert_eq!(kept.pages.len(), MAX_VIEWS, "one view for each read point");
        assert!(kept.resume_view(point(99), begin + second).is_some());
        assert!(kept.resume_view(point(2), begin + KEPT_FOR).is_none());
        assert_eq!(kept.pages.len(), 1);
        assert!(kept.resume_view(point(99), begin + KEPT_FOR).is_some());
        assert!(
            kept.resume_view(point(99), begin + 2 * KEPT_FOR - second).is_some(),
            "each use extends its life"
        );
        assert!(kept.resume_view(point(99), begin + 3 * KEPT_FOR).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn unused_views_are_dropped_without_further_requests() {
        let (views, begun) = (ScanViews::new(0), Instant::now());
        views.stream(held(0), None).keep(point(1));
        tokio::task::yield_now().await;
        tokio::time::advance(KEPT_FOR / 2).await;
        views.stream(held(0), None).keep(point(2));
        let count = || views.kept().pages.len();
        let mut swept = vec![count()];
        while count() > 0 {
            // The test's clock advances only here. It wakes the task that drops views.
            tokio::time::advance(Duration::from_secs(1)).await;
            tokio::task::yield_now().await;
            if swept.last() != Some(&count()) {
                swept.push(count());
            }
        }
        assert_eq!(swept, [2, 1, 0]);
        let most = 3 * KEPT_FOR / 2 + Duration::from_secs(3);
        assert!(begun.elapsed() >= 3 * KEPT_FOR / 2 && begun.elapsed() < most);
        assert!(!views.kept().has_cleanup_task);
        views.stream(held(0), None).keep(point(3));
        assert!(views.kept().has_cleanup_task);
    }

    #[tokio::test]
    async fn the_oldest_views_are_dropped_beyond_the_memory_limit() {
        let (views, released) = (ScanViews::new(100), watch::Sender::new(0));
        let stream = |since| views.stream(held(since), Some(released.subscribe()));
        let (first, second, third) = (stream(0), stream(50), stream(51));
        first.keep(point(1));
        second.keep(point(2));
        let memory = first.view.clone();
        released.send_replace(100);
        tokio::task::yield_now().await;
        assert!(first.view().is_some(), "at the limit, but not beyond it");
        released.send_replace(151);
        while second.view().is_some() {
            tokio::task::yield_now().await;
        }
        assert!(first.view().is_none() && third.view().is_some());
        assert_eq!(memory.strong_count(), 0, "the memory is free");
        assert!(views.resume_view(point(1)).is_none() && views.resume_view(point(2)).is_none());
        first.keep(point(1));
        assert!(views.resume_view(point(1)).is_none());
        drop((first, second, third));
        assert!(views.kept().oldest().is_none());
    }
}
