//! Keyspaces and sessions.

use rand::{TryRng, rngs::SysRng};

use crate::{
    error::{Error, Result},
    proto::v1 as pb,
    service::{KeyspaceName, Write},
    state::{
        Command, DEFAULT_SESSION_IDLE_MS, KeyspaceInfo, MAX_SESSION_IDLE_MS, MIN_SESSION_IDLE_MS,
        Operation, Policy, validate_keyspace_name,
    },
};

fn policy(policy: i32) -> Result<Option<Policy>> {
    Ok(match pb::Policy::try_from(policy) {
        Ok(pb::Policy::Unspecified) => None,
        Ok(pb::Policy::NoEviction) => Some(Policy::NoEviction),
        Ok(pb::Policy::AllKeys) => Some(Policy::AllKeys),
        Ok(pb::Policy::Volatile) => Some(Policy::Volatile),
        Ok(pb::Policy::VolatileTtl) => Some(Policy::VolatileTtl),
        Err(_) => {
            return Err(Error::Invalid(format!(
                "unknown policy {policy}; choose NO_EVICTION, ALL_KEYS, VOLATILE or VOLATILE_TTL"
            )));
        }
    })
}

/// The operation that creates a keyspace. It gets `default_policy` unless the request names a
/// policy.
pub(in crate::api::grpc) fn create_keyspace(
    request: pb::CreateKeyspaceRequest,
    default_policy: Policy,
) -> Result<Operation> {
    validate_keyspace_name(&request.name)?;
    let policy = policy(request.policy)?.unwrap_or(default_policy);
    Ok(Operation::CreateKeyspace { name: request.name, cap: request.cap_bytes, policy })
}

/// The write that changes a keyspace.
pub(in crate::api::grpc) fn set_keyspace(request: pb::SetKeyspaceRequest) -> Result<Write> {
    let keyspace = KeyspaceName::try_from(request.name)?;
    let policy = policy(request.policy)?;
    if request.cap_bytes.is_none() && policy.is_none() {
        return Err(Error::Invalid("the request changes nothing; set cap_bytes or policy".into()));
    }
    let operation = Operation::SetKeyspace { cap: request.cap_bytes, policy, evict: request.evict };
    Ok(Write { keyspace, session: None, operation })
}

/// A keyspace, without its hits and misses.
pub(in crate::api::grpc) fn keyspace_info(info: KeyspaceInfo) -> pb::Keyspace {
    let policy = match info.policy {
        Policy::NoEviction => pb::Policy::NoEviction,
        Policy::AllKeys => pb::Policy::AllKeys,
        Policy::Volatile => pb::Policy::Volatile,
        Policy::VolatileTtl => pb::Policy::VolatileTtl,
    };
    pb::Keyspace {
        name: info.name,
        cap_bytes: info.cap,
        effective_cap_bytes: info.effective_cap,
        policy: policy.into(),
        keys: info.keys,
        expiring_keys: Some(info.expiring),
        bytes: info.bytes,
        evictions: info.evictions,
        expirations: info.expirations,
        ..pb::Keyspace::default()
    }
}

/// The operation that opens a session.
///
/// The id is a secret, so it comes from the operating system's random numbers.
pub(in crate::api::grpc) fn open_session(request: pb::OpenSessionRequest) -> Result<Operation> {
    let (least, most) = (MIN_SESSION_IDLE_MS, MAX_SESSION_IDLE_MS);
    let idle_ms = match u64::try_from(request.idle_ms) {
        Ok(0) => DEFAULT_SESSION_IDLE_MS,
        Ok(ms) => ms,
        Err(_) => {
            return Err(Error::Invalid(format!(
                "idle_ms is {}; choose {least} to {most}, or 0 for the default of \
                 {DEFAULT_SESSION_IDLE_MS}",
                request.idle_ms
            )));
        }
    };
    let random = SysRng.try_next_u64().map_err(|error| {
        Error::Unavailable(format!("no random id for a session: {error}; ask another node"))
    })?;
    let command = Command::new(Operation::OpenSession { session: random.max(1), idle_ms });
    command.validate()?;
    Ok(command.operation)
}
