//! Refuses a large response unless the client has announced that it accepts one.
//!
//! gRPC libraries refuse a response above 4 MiB by default. That would end a whole pipeline, and
//! lose an element that a Take has removed. So a client gets such a response only if its request
//! has the header [`LARGE_VALUES_HEADER`]. No value is ever left out or shown as empty.

use super::MAX_REQUEST_BYTES;
use crate::{
    error::{Error, Result},
    proto::LARGE_VALUES_HEADER,
    service::Ctx,
    state::{MAX_BATCH_BYTES, ValueLimit},
};

/// The largest response for a client without the header. Leaves room for a pipeline's envelope.
const MAX_DEFAULT_RESPONSE_BYTES: usize = MAX_BATCH_BYTES - 1024;

/// The most bytes of a request in a cluster with this value limit: the largest write and its
/// framing.
pub(super) fn most_request_bytes(limit: ValueLimit) -> usize {
    limit.write_bytes() + (MAX_REQUEST_BYTES - MAX_BATCH_BYTES)
}

/// Checks the size of the response to a read.
pub(super) fn check_read(bytes: usize, ctx: Ctx) -> Result<()> {
    too_large(bytes, ctx).map_or(Ok(()), |why| Err(Error::Invalid(why)))
}

/// The same for a write that was applied, and returns a previous value.
pub(super) fn check_write(bytes: usize, ctx: Ctx) -> Result<()> {
    let applied = |why| Error::OutcomeUnknown(format!("it was applied, but {why}"));
    too_large(bytes, ctx).map_or(Ok(()), |why| Err(applied(why)))
}

fn too_large(bytes: usize, ctx: Ctx) -> Option<String> {
    (bytes > MAX_DEFAULT_RESPONSE_BYTES && !ctx.takes_large_values).then(|| {
        format!(
            "the response has a large value and {bytes} bytes, and gRPC clients take \
             {MAX_BATCH_BYTES} by default; raise the client's limit for received messages, and \
             send the header `{LARGE_VALUES_HEADER}: 1`"
        )
    })
}
