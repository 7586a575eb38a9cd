//! Admission control: limits on the memory and the CPU time of requests.

pub(super) mod admission;
mod backlog;
pub(super) mod collection;
pub(super) mod heartbeat;
mod overdraft;
pub(super) mod request_budget;
pub(super) mod response_budget;
pub(super) mod soft_limit;
pub(super) mod work;
