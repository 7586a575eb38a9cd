//! Translates messages into requests of the service, and outcomes into messages.
//!
//! A request that can never work is refused here with [`Error::Invalid`]: a size or a value out of
//! range, or fields that contradict each other. The protos state the rules of each field.
//!
//! | file | messages |
//! |---|---|
//! | `write` | the writes of one key, and DeletePrefix |
//! | `read` | Get and Scan |
//! | `batch`, `txn` | several operations at once |
//! | `elements` | Edit, Take, Look and Move: the elements of collections |
//! | `keyspace` | keyspaces and sessions |

mod batch;
mod elements;
mod keyspace;
mod read;
mod txn;
mod write;

use std::time::Duration;

use crate::{
    error::{Error, Result},
    planted::{self, Bug},
    proto::v1 as pb,
    service::Consistency,
    state::{MAX_TTL_MS, SessionId, validate_ttl},
};

pub(super) use batch::{Batch, batch_results};
pub(super) use elements::{elements, elements_response};
pub(super) use keyspace::{create_keyspace, keyspace_info, open_session, set_keyspace};
pub(super) use read::{
    MAX_SCAN_PAGE, ScanRequest, get_response, ttl_ms, validate_bound, value_or_hash,
};
pub(super) use txn::txn_response;
pub(super) use write::{
    delete_prefix, delete_response, increment_response, set_response, touch_response,
};

/// A message that is one read or one write of the service.
pub(super) trait Convert {
    type Request;

    fn convert(self) -> Result<Self::Request>;
}

/// Reads the session of a write.
pub(super) fn session(session: Option<pb::Session>) -> Result<Option<SessionId>> {
    let Some(pb::Session { session, sequence, first_unacknowledged }) = session else {
        return Ok(None);
    };
    validate_session_number(session)?;
    let id = SessionId { session, sequence, first_unacknowledged };
    id.validate()?;
    Ok(Some(id))
}

/// Refuses session 0, which is what a client sends that has no session.
pub(super) fn validate_session_number(session: u64) -> Result<()> {
    if session > 0 {
        return Ok(());
    }
    Err(Error::Invalid("session 0 does not exist; open a session and use its number".into()))
}

/// Reads a time to live from the field `name`.
fn ttl(name: &str, ms: i64) -> Result<u64> {
    let ms = u64::try_from(ms).map_err(|_| {
        Error::Invalid(format!("{name} is {ms}; choose 1 to {MAX_TTL_MS} milliseconds"))
    })?;
    match validate_ttl(ms) {
        Ok(()) => Ok(ms),
        Err(error) => Err(prefixed(error, &format!("{name}: "))),
    }
}

/// Reads a time in milliseconds from the field `name`. The state checks its range.
pub(super) fn time(name: &str, ms: i64) -> Result<u64> {
    u64::try_from(ms)
        .map_err(|_| Error::Invalid(format!("{name} is {ms}; it must not be negative")))
}

/// Reads how fresh a read must be.
fn consistency(read: Option<pb::ReadOptions>) -> Result<Consistency> {
    let Some(read) = read else { return Ok(Consistency::default()) };
    let staleness = u64::try_from(read.max_staleness_ms)
        .map_err(|_| Error::Invalid("max_staleness_ms is negative; omit it".into()))?;
    let consistency = match pb::Consistency::try_from(read.consistency) {
        Ok(pb::Consistency::Linearizable) if planted::has(Bug::IgnoredLevel) => {
            Consistency::Local { min_revision: 0, max_staleness: None }
        }
        Ok(pb::Consistency::Unspecified | pb::Consistency::Linearizable) => {
            Consistency::Linearizable
        }
        Ok(pb::Consistency::Lease) => Consistency::Lease,
        Ok(pb::Consistency::Local) => {
            let max_staleness = (staleness > 0).then(|| Duration::from_millis(staleness));
            return Ok(Consistency::Local { min_revision: read.min_revision, max_staleness });
        }
        Err(_) => {
            return Err(Error::Invalid(format!(
                "unknown consistency {}; choose LINEARIZABLE, LEASE or LOCAL",
                read.consistency
            )));
        }
    };
    let only_local = |name: &str| {
        Error::Invalid(format!("{name} requires consistency LOCAL; omit it, or read with LOCAL"))
    };
    if read.min_revision != 0 {
        return Err(only_local("min_revision"));
    }
    if staleness != 0 {
        return Err(only_local("max_staleness_ms"));
    }
    Ok(consistency)
}

/// Refuses a field on a single operation, because only its `parent` (a batch or a transaction) may
/// set that field.
fn check_unset(is_set: bool, field: &str, parent: &str) -> Result<()> {
    if !is_set {
        return Ok(());
    }
    Err(Error::Invalid(format!("`{field}` must not be set here; set it on the {parent}")))
}

/// Puts a prefix before the text of an [`Error::Invalid`].
fn prefixed(error: Error, prefix: &str) -> Error {
    match error {
        Error::Invalid(text) => Error::Invalid(format!("{prefix}{text}")),
        other => other,
    }
}
