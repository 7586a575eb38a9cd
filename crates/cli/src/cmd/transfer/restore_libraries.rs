//! Restores function libraries. One key has all libraries of an owner, and an application may have
//! loaded some before the restore. So each library counts as a key would: it is added if it is
//! missing, and replaced only with `--replace`.

use bytes::Bytes;

use super::sending::{KeyOutcome, is_due_to_key};
use crate::{
    client::{Client, ClientError, Condition, SetOptions, Ttl},
    redis::merge_libraries,
};

/// Adds the libraries in the value `saved` to those of the key.
pub(super) async fn restore(
    client: &Client,
    key: &Bytes,
    saved: &Bytes,
    replace: bool,
) -> Result<KeyOutcome, ClientError> {
    loop {
        let present = client.get(key.clone()).await?.found;
        let (value, condition) = match present {
            Some(present) => (Some(present.value), Condition::IfVersion(present.version)),
            None => (None, Condition::IfAbsent),
        };
        let (merged, clashes) = match &value {
            Some(present) => merge_libraries(present, saved, replace),
            None => (saved.clone(), Vec::new()),
        };
        let mut outcome = KeyOutcome::Kept;
        if Some(&merged) != value.as_ref() {
            let options = SetOptions { condition, ttl: Ttl::Never, return_previous: false };
            outcome = match client.set_with(key.clone(), merged, options).await {
                Ok(set) => KeyOutcome::Written(set.version),
                Err(error) if error.is_condition_failed() => continue,
                Err(error) if is_due_to_key(&error) => return Ok(KeyOutcome::Refused(error)),
                Err(error) => return Err(error),
            };
        }
        if clashes.is_empty() {
            return Ok(outcome);
        }
        return Ok(KeyOutcome::Refused(ClientError::Invalid(format!(
            "other libraries have functions of the same names as the libraries {}; remove those \
             with FUNCTION DELETE, and restore again",
            clashes.join(", ")
        ))));
    }
}
