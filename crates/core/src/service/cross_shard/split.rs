//! Splits work in a spread keyspace by shard.
//!
//! A *piece* is a set of partitions that one shard owns, according to this node's partition map. A
//! shard serves all partitions of a request, or refuses the whole request with `Apart`, which names
//! a partition that it does not serve. The piece is then split again, and the named partition
//! becomes a piece of its own: it may be frozen, and must not delay the others. So the work ends
//! even with an outdated map, and visits no partition twice.

use std::{collections::VecDeque, ops::ControlFlow, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};

use crate::{
    error::{Error, Result},
    service::{Frontend, KeyspaceName},
    state::{PartitionMap, PartitionSet},
};

/// The pieces that are still to be worked on. The piece of this shard comes first.
pub(crate) struct PendingPartitions(VecDeque<PartitionSet>);

impl PendingPartitions {
    /// One piece for each shard.
    pub(crate) fn of(partitions: PartitionSet, map: Option<&PartitionMap>) -> Self {
        let Some(map) = map else { return Self([partitions].into()) };
        let others = map.pieces(partitions - map.own()).into_iter().map(|(_, piece)| piece);
        let all = std::iter::once(partitions & map.own()).chain(others);
        Self(all.filter(|piece| !piece.is_empty()).collect())
    }

    /// If `error` is `Apart`, splits the piece, queues the smaller pieces at the front, and returns
    /// true. False for any other error, or a piece of one partition.
    pub(crate) fn split_again(
        &mut self,
        piece: PartitionSet,
        error: &Error,
        map: impl FnOnce() -> Option<Arc<PartitionMap>>,
    ) -> bool {
        let Some(alone) = error.apart().filter(|one| piece.has(*one) && piece.len() > 1) else {
            return false;
        };
        let alone = PartitionSet::of(alone);
        let later = std::mem::replace(self, Self::of(piece - alone, map().as_deref()));
        self.0.extend(std::iter::once(alone).chain(later));
        true
    }
}

impl Iterator for PendingPartitions {
    type Item = PartitionSet;

    fn next(&mut self) -> Option<PartitionSet> {
        self.0.pop_front()
    }
}

/// Work of a protocol that takes the partitions of a keyspace piece by piece.
pub trait PartitionVisitor: Send {
    /// The result of work that ends early.
    type Break: Send;

    /// Works on partitions that have one owner, as far as this node knows. After an error it must
    /// have had no effect, because the same partitions may come again in smaller pieces.
    fn visit(
        &mut self,
        piece: PartitionSet,
    ) -> impl Future<Output = Result<ControlFlow<Self::Break>>> + Send;
}

impl Frontend {
    /// Where the partitions of a keyspace are, as far as this node knows; `None` unless it is
    /// spread.
    pub fn partition_map(&self, keyspace: &KeyspaceName) -> Option<Arc<PartitionMap>> {
        let router = self.cache.router()?;
        router.partition_map(router.id_of(keyspace)?)
    }

    /// The subset of `partitions` that has the same owner as `partition`, which is one of them.
    pub fn piece_with(
        &self,
        keyspace: &KeyspaceName,
        partitions: PartitionSet,
        partition: u8,
    ) -> PartitionSet {
        let mut pieces = PendingPartitions::of(partitions, self.partition_map(keyspace).as_deref());
        pieces.find(|piece| piece.has(partition)).unwrap_or(partitions)
    }

    /// Visits each of some partitions once, one piece after the other.
    pub async fn visit_partitions<V: PartitionVisitor>(
        &self,
        keyspace: &KeyspaceName,
        partitions: PartitionSet,
        visitor: &mut V,
    ) -> Result<ControlFlow<V::Break>> {
        let map = || self.partition_map(keyspace);
        let mut pieces = PendingPartitions::of(partitions, map().as_deref());
        while let Some(piece) = pieces.next() {
            match visitor.visit(piece).await {
                Err(error) if pieces.split_again(piece, &error, map) => {}
                Ok(ControlFlow::Continue(())) => {}
                ended => return ended,
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Runs work on some partitions, in pieces that each go to one shard, all at the same time.
    /// `run` must have had no effect if it fails with `Apart`.
    ///
    /// Each partition is in exactly one of the pieces that are returned.
    pub(crate) async fn split<T, F: Future<Output = Result<T>>>(
        &self,
        keyspace: &KeyspaceName,
        partitions: PartitionSet,
        run: impl Fn(PartitionSet) -> F,
    ) -> Vec<(PartitionSet, Result<T>)> {
        let map = || self.partition_map(keyspace);
        let mut pieces = PendingPartitions::of(partitions, map().as_deref());
        let (mut running, mut done) = (FuturesUnordered::new(), Vec::new());
        loop {
            for piece in &mut pieces {
                let work = run(piece);
                running.push(async move { (piece, work.await) });
            }
            match running.next().await {
                Some((piece, Err(error))) if pieces.split_again(piece, &error, map) => {}
                Some(ended) => done.push(ended),
                None => break,
            }
        }
        debug_assert!(
            done.iter().fold((PartitionSet::EMPTY, 0), |(all, count), (piece, _)| (
                all | *piece,
                count + piece.len()
            )) == (partitions, partitions.len()),
            "a partition is in no piece, or in two"
        );
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Rejection;

    #[test]
    fn refusals_end_with_each_partition_in_one_piece() {
        let (mut pieces, mut served) = (PendingPartitions::of(PartitionSet::ALL, None), Vec::new());
        let elsewhere: PartitionSet = (100..200).collect();
        while let Some(piece) = pieces.next() {
            let refusal =
                (piece & elsewhere).first().map(|partition| Rejection::Apart { partition });
            if !refusal.is_some_and(|why| pieces.split_again(piece, &why.into(), || None)) {
                served.extend(piece.iter());
            }
        }
        served.sort_unstable();
        assert_eq!(served, (0..=u8::MAX).collect::<Vec<_>>());
    }
}
