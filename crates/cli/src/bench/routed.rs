//! Sends each operation to the owner of its key's hash slot, as a cluster client does.
//!
//! A batch or a pipeline is split by owner, and waits for all owners that have a part of it. After
//! `MOVED`, an operation waits for the next slot map, and is sent again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use super::{ErrorKind, Operation, Other, Pipe, Target};
use crate::state::slot;

/// How often an operation follows `MOVED`.
const MAX_REDIRECTS: u32 = 5;
/// How long a redirected operation waits for the next slot map.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The slot map that all senders share. By default, the first target has all slots.
#[derive(Debug, Default)]
pub struct Routes {
    /// The index of a target for each hash slot.
    owners: watch::Sender<Vec<usize>>,
    stale: Notify,
}

impl Routes {
    /// Sets the index of a target for each hash slot.
    pub fn set(&self, owners: Vec<usize>) {
        self.owners.send_replace(owners);
    }

    /// The index of the target that has a hash slot.
    pub fn owner(&self, slot: u16) -> usize {
        self.owners.borrow().get(usize::from(slot)).copied().unwrap_or(0)
    }

    /// Whether the target with this index has any hash slot.
    pub fn has_slots(&self, target: usize) -> bool {
        self.owner(0) == target || self.owners.borrow().contains(&target)
    }

    /// Returns once an operation has failed, so that the slot map may be out of date.
    pub async fn until_stale(&self) {
        self.stale.notified().await;
    }

    /// Asks for a new slot map if `result` is a failure.
    fn refresh_on_failure<A>(&self, result: Result<A, ErrorKind>) -> Result<A, ErrorKind> {
        if result.as_ref().is_err_and(|kind| *kind != ErrorKind::MISS) {
            self.stale.notify_one();
        }
        result
    }

    async fn refresh(&self) {
        let mut updates = self.owners.subscribe();
        self.stale.notify_one();
        // Without a new map, the next attempt reports the redirect again.
        let _ = timeout(REFRESH_TIMEOUT, updates.changed()).await;
    }
}

/// One sender with a target for each owner.
#[derive(Debug, Clone)]
pub struct Routed<T> {
    targets: Vec<T>,
    routes: Arc<Routes>,
}

impl<T: Target> Routed<T> {
    /// `targets` must have each index that `routes` names.
    pub fn new(targets: Vec<T>, routes: Arc<Routes>) -> Self {
        Self { targets, routes }
    }

    /// The target of a key.
    pub fn target(&self, key: &[u8]) -> &T {
        &self.targets[self.routes.owner(slot(key))]
    }

    pub(super) fn targets_mut(&mut self) -> &mut [T] {
        &mut self.targets
    }

    async fn send(&mut self, operation: Operation) -> Result<(), ErrorKind> {
        if let [only] = &mut self.targets[..] {
            return send_to(only, operation).await;
        }
        for _ in 0..=MAX_REDIRECTS {
            let target = &mut self.targets[self.routes.owner(slot(operation.key()))];
            match send_to(target, operation.clone()).await {
                Err(ErrorKind::MOVED) => self.routes.refresh().await,
                result => return self.routes.refresh_on_failure(result),
            }
        }
        Err(ErrorKind::MOVED)
    }
}

async fn send_to<T: Target>(target: &mut T, operation: Operation) -> Result<(), ErrorKind> {
    match operation {
        Operation::Set { key, value } => target.set(key, value).await,
        Operation::Get { key } => target.get(key).await,
        Operation::Other(other, key, value) => target.other(other, key, value).await,
    }
}

impl<T: Target> Target for Routed<T> {
    async fn set(&mut self, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        self.send(Operation::Set { key, value }).await
    }

    async fn get(&mut self, key: Bytes) -> Result<(), ErrorKind> {
        self.send(Operation::Get { key }).await
    }

    async fn other(&mut self, other: Other, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        self.send(Operation::Other(other, key, value)).await
    }

    async fn batch(&mut self, mut operations: Vec<Operation>) -> Result<(), ErrorKind> {
        if let [only] = &mut self.targets[..] {
            return only.batch(operations).await;
        }
        let mut outcome = Ok(());
        for _ in 0..=MAX_REDIRECTS {
            let mut parts = vec![Vec::new(); self.targets.len()];
            for operation in operations.drain(..) {
                parts[self.routes.owner(slot(operation.key()))].push(operation);
            }
            let mut requests = Vec::new();
            for (target, part) in self.targets.iter_mut().zip(parts) {
                if !part.is_empty() {
                    requests.push(async move { (target.batch(part.clone()).await, part) });
                }
            }
            for (result, part) in join_all(requests).await {
                match result {
                    Err(ErrorKind::MOVED) => operations.extend(part),
                    result => outcome = ErrorKind::worse(outcome, result),
                }
            }
            if operations.is_empty() {
                return self.routes.refresh_on_failure(outcome);
            }
            self.routes.refresh().await;
        }
        Err(ErrorKind::MOVED)
    }

    async fn pipe(&mut self) -> Result<Box<dyn Pipe>, ErrorKind> {
        if let [only] = &mut self.targets[..] {
            return only.pipe().await;
        }
        let lane = |target| Lane { target, pipe: None, unsent: Vec::new(), in_flight: 0 };
        let lanes = self.targets.iter().cloned().map(lane).collect();
        Ok(Box::new(RoutedPipe { lanes, routes: self.routes.clone(), pending: BTreeMap::new() }))
    }
}

type Replies = Vec<(u64, Result<(), ErrorKind>)>;

/// The part of a pipeline that goes to one target. Its stream opens with the first operation.
struct Lane<T> {
    target: T,
    pipe: Option<Box<dyn Pipe>>,
    unsent: Vec<(u64, Operation)>,
    /// Includes `unsent`.
    in_flight: usize,
}

impl<T: Target> Lane<T> {
    /// Sends the unsent operations, and waits for a reply if one is due.
    async fn exchange(&mut self) -> Result<Replies, ErrorKind> {
        let mut replies = Vec::new();
        if self.in_flight == 0 {
            return Ok(replies);
        }
        let pipe = match &mut self.pipe {
            Some(pipe) => pipe,
            closed => closed.insert(self.target.pipe().await?),
        };
        if !self.unsent.is_empty() {
            pipe.send(std::mem::take(&mut self.unsent))?;
        }
        pipe.answers(&mut replies).await?;
        self.in_flight = self.in_flight.saturating_sub(replies.len());
        Ok(replies)
    }
}

struct RoutedPipe<T> {
    lanes: Vec<Lane<T>>,
    routes: Arc<Routes>,
    /// The operations without a reply, each with its number of redirects.
    pending: BTreeMap<u64, (Operation, u32)>,
}

impl<T> RoutedPipe<T> {
    fn enqueue(&mut self, id: u64, operation: Operation, redirects: u32) {
        let lane = &mut self.lanes[self.routes.owner(slot(operation.key()))];
        lane.unsent.push((id, operation.clone()));
        lane.in_flight += 1;
        self.pending.insert(id, (operation, redirects));
    }
}

#[async_trait]
impl<T: Target> Pipe for RoutedPipe<T> {
    fn is_left_behind(&self) -> bool {
        self.lanes.iter().flat_map(|lane| &lane.pipe).any(|pipe| pipe.is_left_behind())
    }

    fn send(&mut self, operations: Vec<(u64, Operation)>) -> Result<(), ErrorKind> {
        operations.into_iter().for_each(|(id, operation)| self.enqueue(id, operation, 0));
        Ok(())
    }

    async fn answers(&mut self, into: &mut Replies) -> Result<(), ErrorKind> {
        let before = into.len();
        while into.len() == before && !self.pending.is_empty() {
            let exchanges: Vec<_> = self.lanes.iter_mut().map(Lane::exchange).collect();
            let replies = self.routes.refresh_on_failure(try_join_all(exchanges).await)?;
            let mut moved = Vec::new();
            for (id, result) in replies.into_iter().flatten() {
                let (operation, redirects) =
                    self.pending.remove(&id).ok_or(ErrorKind::BAD_ANSWER)?;
                if result == Err(ErrorKind::MOVED) && redirects < MAX_REDIRECTS {
                    moved.push((id, operation, redirects + 1));
                } else {
                    into.push((id, self.routes.refresh_on_failure(result)));
                }
            }
            if !moved.is_empty() {
                self.routes.refresh().await;
            }
            for (id, operation, redirects) in moved {
                self.enqueue(id, operation, redirects);
            }
        }
        Ok(())
    }
}
