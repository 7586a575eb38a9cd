//! The environment variables that belong to no flag.

/// The token of a client that has no credentials directory.
pub const TOKEN: &str = "LARDER_TOKEN";

/// The fencing token, which `larder lock` passes to the command that it runs.
pub const LOCK_TOKEN: &str = "LARDER_LOCK_TOKEN";

/// The password of the server that `import` reads.
pub const IMPORT_PASSWORD: &str = "LARDER_IMPORT_PASSWORD";
