//! The shards of an installation, and moves of keyspaces between them.
//!
//! A shard is a cluster with its own members, log and leader. Each keyspace lives on one shard,
//! unless it is spread. Every node serves every keyspace, so data operations need nothing from this
//! module.

use std::sync::Arc;

use super::{Client, ClientError, Header, Member, pool::Prefer, retry::Kind};
use crate::proto::v1 as pb;

/// All shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shards {
    /// The node that answered.
    pub header: Header,
    /// Sorted by number.
    pub shards: Vec<Shard>,
    /// The spread keyspaces that this client may use, sorted by name.
    pub spread: Vec<SpreadProgress>,
}

/// A shard, as the node that answered knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Shard {
    /// Its number, from 0.
    pub number: u32,
    /// The id of its own cluster; empty if it is unknown. Headers have that of the installation.
    pub cluster_id: String,
    /// Why it does not answer, or does not serve its keyspaces; empty if all is well.
    pub problem: String,
    /// Whether it has answered. If not, the other fields are the last that are known.
    pub answers: bool,
    /// Its members, sorted by name.
    pub members: Vec<Member>,
    /// The names of those that do not answer its leader.
    pub silent_members: Vec<String>,
    /// The counted bytes of its keyspaces, and of those that are being copied to it.
    pub bytes: u64,
    /// The effective cap on these bytes; 0 means none.
    pub cap_bytes: u64,
    /// The largest cap that one more keyspace can have there; `None` without a cap.
    pub available_bytes: Option<u64>,
    /// Its keyspaces that this client may use, sorted by name.
    pub keyspaces: Vec<PlacedKeyspace>,
    /// Whether it is beyond the active shards, so that its data move to those.
    pub draining: bool,
    /// Why its drain does not go on; on shard 0, why the number of active shards does not follow
    /// the setting. Usually empty.
    pub waiting: String,
    /// On shard 0, the keyspaces of the setting `keyspaces` that do not exist.
    pub missing_keyspaces: Vec<MissingKeyspace>,
}

/// A keyspace that the settings declare, and that does not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MissingKeyspace {
    /// Its name.
    pub name: String,
    /// Why its creation was refused; empty if that is unknown.
    pub reason: String,
    /// Whether it is declared as spread, and is not spread for that reason.
    pub not_spread: bool,
}

/// A keyspace on its shard, or the partitions that a shard has of a spread one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlacedKeyspace {
    /// Its name.
    pub name: String,
    /// Number of keys.
    pub keys: u64,
    /// Their counted bytes.
    pub bytes: u64,
    /// Its own cap in bytes; 0 means none.
    pub cap_bytes: u64,
    /// The cap that applies to it on this shard, in bytes; 0 means none.
    pub effective_cap_bytes: u64,
    /// Set while it moves to another shard, or one of these partitions does.
    pub moving: Option<KeyspaceMove>,
    /// The partitions on this shard, in ascending order. Empty unless the keyspace is spread.
    pub partitions: Vec<u8>,
    /// How many of them must still move to other shards.
    pub moves_left: u32,
}

/// How a keyspace is spread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpreadOptions {
    /// Spread it even if nodes have counted requests in it that span hash slots.
    pub force: bool,
    /// Whether a Redis `MULTI` of plain commands in several slots is atomic for each slot, instead
    /// of refused. `None` leaves that as it is; at first it is refused.
    pub split_multi: Option<bool>,
}

/// How far a keyspace is spread or gathered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpreadProgress {
    /// The name of the keyspace.
    pub name: String,
    /// Whether all partitions are where they should be.
    pub done: bool,
    /// Set while the keyspace is being divided, before any move: the keys without a partition.
    pub undivided_keys: Option<u64>,
    /// How many partitions must still move.
    pub moves_left: u32,
    /// Why the work does not go on; empty while it does.
    pub waiting: String,
    /// The number of active shards; 0 until shard 0 has set it.
    pub active_shards: u32,
    /// The shard on which [`Client::move_keyspace`] gathers all partitions.
    pub gathers_at: Option<u32>,
    /// See [`SpreadOptions::split_multi`].
    pub split_multi: bool,
}

/// A move in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyspaceMove {
    /// The shard to which the keyspace moves.
    pub target: u32,
    /// The counted bytes that the target has.
    pub copied_bytes: u64,
    /// Whether requests wait for the end of the move. This usually takes some milliseconds.
    pub frozen: bool,
    /// Why the move does not go on; empty while it does.
    pub waiting: String,
    /// Whether `waiting` names a failure or a lack of capacity, and not only the wait for its turn.
    pub stalled: bool,
}

impl Client {
    /// Lists all shards with their members and keyspaces.
    ///
    /// # Errors
    /// If no node answers in time. A shard that does not answer is no error.
    pub async fn shards(&self) -> Result<Shards, ClientError> {
        let answer = self.call(Kind::Read, Prefer::Leader, pb::ListShardsRequest {}).await?;
        Ok(Shards {
            header: answer.header.into(),
            shards: answer.shards.into_iter().map(Shard::from).collect(),
            spread: answer.spread.into_iter().map(SpreadProgress::from).collect(),
        })
    }

    /// Whether the installation has more than one shard. Unlike [`Client::shards`], this waits for
    /// no other node.
    ///
    /// # Errors
    /// If no node answers in time.
    pub async fn has_several_shards(&self) -> Result<bool, ClientError> {
        let status = self.call(Kind::Read, Prefer::First, pb::StatusRequest {}).await?;
        Ok(status.shards > 1 || status.shard > 0)
    }

    /// Returns a client that calls only the nodes of this shard.
    ///
    /// Members, leader transfers and events concern the shard of the node that is called. With
    /// several shards, use this client for them. It has connections of its own.
    #[must_use]
    pub fn on_shard(&self, shard: &Shard) -> Self {
        Self { pool: Arc::new(self.pool.on_shard(shard)), session: None, ..self.clone() }
    }

    /// Begins to move a keyspace to another shard. Clients can use it meanwhile.
    ///
    /// The move goes on by itself, and [`Client::shards`] shows how far it is. The call has no
    /// effect if the keyspace is there already, or on its way there. A spread keyspace is gathered:
    /// all its partitions move to the shard.
    ///
    /// # Errors
    /// [`ClientError::is_no_keyspace`]. [`ClientError::is_invalid`] if the shard does not exist or
    /// has no room, if the keyspace is `default` and not spread, or if it is on its way to a third
    /// shard.
    pub async fn move_keyspace(&self, name: &str, shard: u32) -> Result<Header, ClientError> {
        self.send_move(name, shard, false).await
    }

    /// Gives up the move of a keyspace. A keyspace that is frozen may still arrive at its target.
    ///
    /// # Errors
    /// [`ClientError::is_no_keyspace`], or if the keyspace's shard does not answer.
    pub async fn cancel_move(&self, name: &str) -> Result<Header, ClientError> {
        self.send_move(name, 0, true).await
    }

    /// Begins to spread a keyspace over all active shards. Clients can use it meanwhile. From then
    /// on, a request that must be atomic needs keys of one hash slot.
    ///
    /// The work goes on by itself, and [`Client::shards`] shows how far it is. The call may be
    /// repeated. It also spreads a gathered keyspace again.
    ///
    /// # Errors
    /// [`ClientError::is_no_keyspace`]. [`ClientError::is_invalid`] if the keyspace moves, or as
    /// [`SpreadOptions::force`] says.
    pub async fn spread_keyspace(
        &self,
        name: &str,
        SpreadOptions { force, split_multi }: SpreadOptions,
    ) -> Result<SpreadProgress, ClientError> {
        let request = pb::SpreadKeyspaceRequest { name: name.to_owned(), force, split_multi };
        match self.call(Kind::Write, Prefer::Leader, request).await {
            Ok(answer) => Ok(answer.progress.unwrap_or_default().into()),
            Err(error) => Err(error.naming(name)),
        }
    }

    async fn send_move(&self, name: &str, shard: u32, cancel: bool) -> Result<Header, ClientError> {
        let request = pb::MoveKeyspaceRequest { name: name.to_owned(), shard, cancel };
        match self.call(Kind::Write, Prefer::Leader, request).await {
            Ok(answer) => Ok(answer.header.into()),
            Err(error) => Err(error.naming(name)),
        }
    }
}

impl From<pb::Shard> for Shard {
    fn from(shard: pb::Shard) -> Self {
        let keyspaces = shard.keyspaces.into_iter().map(|keyspace| PlacedKeyspace {
            name: keyspace.name,
            keys: keyspace.keys,
            bytes: keyspace.bytes,
            cap_bytes: keyspace.cap_bytes,
            effective_cap_bytes: keyspace.effective_cap_bytes,
            moving: keyspace.moving.map(|moving| KeyspaceMove {
                target: moving.target,
                copied_bytes: moving.copied_bytes,
                frozen: moving.frozen,
                waiting: moving.waiting,
                stalled: moving.stalled,
            }),
            partitions: keyspace.partitions.into(),
            moves_left: keyspace.moves_left,
        });
        Self {
            number: shard.number,
            cluster_id: shard.cluster_id,
            problem: shard.problem,
            answers: shard.answers,
            members: shard.members.into_iter().map(Member::from).collect(),
            silent_members: shard.silent_members,
            bytes: shard.bytes,
            cap_bytes: shard.cap_bytes,
            available_bytes: shard.available_bytes,
            keyspaces: keyspaces.collect(),
            draining: shard.draining,
            waiting: shard.waiting,
            missing_keyspaces: shard
                .missing_keyspaces
                .into_iter()
                .map(|pb::MissingKeyspace { name, reason, not_spread }| MissingKeyspace {
                    name,
                    reason,
                    not_spread,
                })
                .collect(),
        }
    }
}

impl From<pb::SpreadProgress> for SpreadProgress {
    fn from(progress: pb::SpreadProgress) -> Self {
        Self {
            name: progress.name,
            done: progress.done,
            undivided_keys: progress.undivided_keys,
            moves_left: progress.moves_left,
            waiting: progress.waiting,
            active_shards: progress.active_shards,
            gathers_at: progress.gathers_at,
            split_multi: progress.split_multi,
        }
    }
}
