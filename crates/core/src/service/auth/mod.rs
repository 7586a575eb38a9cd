//! Authentication and permissions, and quotas of the tables that all clients share.

pub(super) mod access;
pub(super) mod audit;
pub(super) mod guard;
pub(super) mod quota;
pub(super) mod tables;
pub(super) mod tenants;
