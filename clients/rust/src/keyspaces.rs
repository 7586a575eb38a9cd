//! Administration of keyspaces and memory limits.
//!
//! Changes are never retried after they may have started. If the outcome is unknown, check
//! [`Client::keyspaces`] or [`Client::limits`].

use super::{
    Client, ClientError, DeletedMany, Header, Policy, near::Written, pool::Prefer, retry::Kind,
};
use crate::proto::v1 as pb;

/// Settings of a new keyspace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyspaceOptions {
    /// The cap in bytes. 0 means none, which requires that there is no total cap.
    pub cap_bytes: u64,
    /// What to do at the cap. The default evicts keys with a TTL, also in a numbered database that
    /// had another policy.
    pub policy: Policy,
}

/// A change to a keyspace. `None` leaves a setting as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyspaceChange {
    /// The cap in bytes; 0 means none. The keyspace `default` cannot have one.
    pub cap_bytes: Option<u64>,
    /// What to do at the cap.
    pub policy: Option<Policy>,
    /// Allow a cap below the current usage, and evict the excess. Otherwise such a cap fails with
    /// [`ClientError::is_cap_below_usage`].
    pub evict: bool,
}

/// A keyspace and its usage. Each entry counts as the bytes of its key and value plus 96.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyspace {
    /// Its name.
    pub name: String,
    /// The configured cap; 0 means none.
    pub cap_bytes: u64,
    /// The cap in effect; 0 means none.
    pub effective_cap_bytes: u64,
    /// What to do at the cap; `None` if this release does not know the policy.
    pub policy: Option<Policy>,
    /// Number of keys.
    pub keys: u64,
    /// How many of them have a TTL; `None` from a node before release 0.8.
    pub expiring_keys: Option<u64>,
    /// The counted bytes of all keys.
    pub bytes: u64,
    /// Number of evicted keys.
    pub evictions: u64,
    /// Number of expired keys.
    pub expirations: u64,
    /// Reads that found their key, since each node started.
    pub hits: u64,
    /// Reads that did not find their key.
    pub misses: u64,
    /// The shard that has it; for a spread keyspace, the shard with partition 0.
    pub shard: u32,
    /// Whether it is spread. Then `cap_bytes` applies on each shard, and the other numbers are sums
    /// over the shards.
    pub spread: bool,
}

/// All keyspaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyspaces {
    /// The revision and node of the answer.
    pub header: Header,
    /// Sorted by name.
    pub keyspaces: Vec<Keyspace>,
    /// Names of the nodes that did not answer. Their hits and misses are not counted.
    pub unanswered: Vec<String>,
}

/// Memory limits and usage, in counted bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// The revision and node of the answer.
    pub header: Header,
    /// The configured total cap; 0 means none.
    pub cap_bytes: u64,
    /// The memory that the smallest member has for entries; 0 if no member has a limit.
    pub budget_bytes: u64,
    /// The smaller of the two, which is in effect; 0 means none.
    pub effective_cap_bytes: u64,
    /// Bytes in all keyspaces.
    pub bytes: u64,
    /// Open sessions.
    pub sessions: u64,
    /// Bytes of the outcomes that the sessions keep.
    pub session_bytes: u64,
    /// The built-in limits of the node's release, by name.
    pub fixed: Vec<(String, u64)>,
    /// Where the memory of the answering node goes: bytes by name.
    pub memory: Vec<(String, u64)>,
}

impl Client {
    /// Creates a keyspace. A name has 1 to 63 characters of a-z, 0-9, '-', '_' and '.', and starts
    /// with a letter or a digit.
    ///
    /// # Errors
    /// As [`Client::set`], [`ClientError::is_keyspace_exists`], [`ClientError::is_caps_too_large`].
    pub async fn create_keyspace(
        &self,
        name: &str,
        options: KeyspaceOptions,
    ) -> Result<Header, ClientError> {
        self.create_keyspace_on(name, options, 0).await
    }

    /// Like [`Client::create_keyspace`], on the shard with this number.
    ///
    /// # Errors
    /// As [`Client::create_keyspace`], and [`ClientError::is_invalid`] if there is no such shard.
    pub async fn create_keyspace_on(
        &self,
        name: &str,
        options: KeyspaceOptions,
        shard: u32,
    ) -> Result<Header, ClientError> {
        let request = pb::CreateKeyspaceRequest {
            name: name.to_owned(),
            cap_bytes: options.cap_bytes,
            policy: pb::Policy::from(options.policy).into(),
            shard,
        };
        Ok(self.call(Kind::Write, Prefer::Leader, request).await?.header.into())
    }

    /// Lists all keyspaces with their usage.
    ///
    /// # Errors
    /// If no node answers in time.
    pub async fn keyspaces(&self) -> Result<Keyspaces, ClientError> {
        let answer = self.call(Kind::Read, Prefer::Leader, pb::ListKeyspacesRequest {}).await?;
        Ok(Keyspaces {
            header: answer.header.into(),
            keyspaces: answer.keyspaces.into_iter().map(Keyspace::from).collect(),
            unanswered: answer.unanswered,
        })
    }

    /// Changes a keyspace's cap or policy.
    ///
    /// # Errors
    /// As [`Client::set`], and [`ClientError::is_no_keyspace`], [`ClientError::is_caps_too_large`],
    /// [`ClientError::is_cap_below_usage`].
    pub async fn set_keyspace(
        &self,
        name: &str,
        change: KeyspaceChange,
    ) -> Result<Header, ClientError> {
        let policy = change.policy.map_or(pb::Policy::Unspecified, pb::Policy::from);
        let request = pb::SetKeyspaceRequest {
            name: name.to_owned(),
            cap_bytes: change.cap_bytes,
            policy: policy.into(),
            evict: change.evict,
        };
        let changed = self.call(Kind::Write, Prefer::Leader, request).await;
        Ok(changed.map_err(|error| error.naming(name))?.header.into())
    }

    /// Drops a keyspace and all its keys.
    ///
    /// # Errors
    /// As [`Client::set`], and [`ClientError::is_no_keyspace`].
    pub async fn drop_keyspace(&self, name: &str) -> Result<Header, ClientError> {
        let _own_write = self.keyspace(name).own_write(Written::Prefix(Default::default()));
        let request = pb::DropKeyspaceRequest { name: name.to_owned() };
        let dropped = self.call(Kind::Write, Prefer::Leader, request).await;
        Ok(dropped.map_err(|error| error.naming(name))?.header.into())
    }

    /// Deletes all keys of a keyspace, except those written after the call began.
    ///
    /// This is not atomic: after an error some keys may be gone, and a repeated call deletes the
    /// rest.
    ///
    /// # Errors
    /// As [`Client::set`], and [`ClientError::is_no_keyspace`].
    pub async fn flush_keyspace(&self, name: &str) -> Result<DeletedMany, ClientError> {
        let _own_write = self.keyspace(name).own_write(Written::Prefix(Default::default()));
        let request = pb::FlushKeyspaceRequest { name: name.to_owned() };
        let answer = self.call(Kind::Write, Prefer::Leader, request).await;
        let answer = answer.map_err(|error| error.naming(name))?;
        Ok(DeletedMany { header: answer.header.into(), deleted: answer.deleted })
    }

    /// Gets the memory limits and usage. With several shards, they are those of shard 0.
    ///
    /// # Errors
    /// If no node answers in time.
    pub async fn limits(&self) -> Result<Limits, ClientError> {
        let answer = self.call(Kind::Read, Prefer::Leader, pb::GetLimitsRequest {}).await?;
        Ok(Limits {
            header: answer.header.into(),
            cap_bytes: answer.cap_bytes,
            budget_bytes: answer.budget_bytes,
            effective_cap_bytes: answer.effective_cap_bytes,
            bytes: answer.bytes,
            sessions: answer.sessions,
            session_bytes: answer.session_bytes,
            memory: answer.memory.into_iter().map(|part| (part.name, part.value)).collect(),
            fixed: answer.fixed.into_iter().map(|limit| (limit.name, limit.value)).collect(),
        })
    }

    /// Sets the total cap of all keyspaces in bytes; 0 leaves only the members' memory budget.
    /// `evict` allows a cap below the current usage and evicts the excess. The cap is per shard.
    ///
    /// # Errors
    /// As [`Client::set`], and [`ClientError::is_cap_below_usage`],
    /// [`ClientError::is_caps_too_large`].
    pub async fn set_limits(&self, cap_bytes: u64, evict: bool) -> Result<Header, ClientError> {
        let request = pb::SetLimitsRequest { cap_bytes, evict };
        Ok(self.call(Kind::Write, Prefer::Leader, request).await?.header.into())
    }
}

impl From<Policy> for pb::Policy {
    fn from(policy: Policy) -> Self {
        match policy {
            Policy::AllKeys => Self::AllKeys,
            Policy::Volatile => Self::Volatile,
            Policy::VolatileTtl => Self::VolatileTtl,
            Policy::NoEviction => Self::NoEviction,
        }
    }
}

impl From<pb::Keyspace> for Keyspace {
    fn from(keyspace: pb::Keyspace) -> Self {
        let policy = match keyspace.policy() {
            pb::Policy::Unspecified => None,
            pb::Policy::AllKeys => Some(Policy::AllKeys),
            pb::Policy::Volatile => Some(Policy::Volatile),
            pb::Policy::VolatileTtl => Some(Policy::VolatileTtl),
            pb::Policy::NoEviction => Some(Policy::NoEviction),
        };
        Self {
            policy,
            name: keyspace.name,
            cap_bytes: keyspace.cap_bytes,
            effective_cap_bytes: keyspace.effective_cap_bytes,
            keys: keyspace.keys,
            bytes: keyspace.bytes,
            evictions: keyspace.evictions,
            expirations: keyspace.expirations,
            expiring_keys: keyspace.expiring_keys,
            hits: keyspace.hits,
            misses: keyspace.misses,
            shard: keyspace.shard,
            spread: keyspace.spread,
        }
    }
}
