//! The numbers of databases, and the names of their keyspaces.

use crate::{service::KeyspaceName, state::DEFAULT_KEYSPACE_NAME};

/// The keyspace of a database.
pub(crate) fn keyspace_of(database: u32) -> crate::error::Result<KeyspaceName> {
    if database == 0 { Ok(KeyspaceName::default()) } else { database.to_string().try_into() }
}

/// The name of that keyspace.
pub fn keyspace_of_database(database: u32) -> String {
    if database == 0 { DEFAULT_KEYSPACE_NAME.to_owned() } else { database.to_string() }
}

/// The database of a keyspace; `None` if SELECT cannot reach it.
pub fn database_of_keyspace(name: &str) -> Option<u32> {
    Some(name.parse().unwrap_or(0)).filter(|database| keyspace_of_database(*database) == name)
}
