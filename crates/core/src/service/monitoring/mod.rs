//! Events and figures of all members, for `larder events` and the status page.

pub mod event_recorder;
pub mod events;
pub(super) mod overview;
pub(super) mod sampler;
