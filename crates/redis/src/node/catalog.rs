//! The libraries of functions in the cluster: who owns them, who sees them, and where they are.
//!
//! A function runs with the permissions of its caller. So a role must never call code that a role
//! with fewer permissions can choose.
//!
//! # Rules
//! - A library of a role that may write everything is *shared*: all roles see it. Any other library
//!   belongs to the role that has loaded it.
//! - A role sees another role's library only if the owner may write every key that the viewing role
//!   may read or write.
//! - Each role has its own names. Its library hides another one with the same name, but only from
//!   the roles that see it.
//! - A role changes only its own libraries. Roles that may write everything change all.
//!
//! # Storage
//! The shared libraries are one value in a keyspace of the nodes, and those of each role another
//! one. A call reads only the versions of the values that it needs. Data from before feature
//! level 4 have all libraries in the shared value, each with its owner, until the next change.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;

use super::library::{self, Function, Library};
use crate::{
    protocol::reply::Reply,
    state::{MAX_VALUE_BYTES, Operation, Ttl},
    values::operations::plain_set,
};

pub(crate) const SHARED_KEY: &[u8] = b"libraries";

/// One stored value: the shared libraries, or those of one role.
pub(crate) struct StoredLibraries {
    pub(crate) key: Bytes,
    /// 0 if the key is missing.
    pub(crate) version: u64,
    /// In the order of their names.
    pub(crate) libraries: Vec<Arc<Library>>,
}

/// The libraries that a client sees.
pub(crate) struct Catalog {
    /// The owner of the libraries that the client loads; `None` if it may write everything.
    pub(crate) owner: Option<String>,
    /// The roles whose libraries the client sees. Earlier ones hide later ones.
    pub(crate) owners: Vec<String>,
    /// The value of each of these roles, and then the shared one.
    pub(crate) values: Vec<Arc<StoredLibraries>>,
    /// Whether it comes from a local read.
    pub(crate) may_be_stale: bool,
}

impl Catalog {
    /// All libraries in the values that were read.
    pub(crate) fn stored(&self) -> impl Iterator<Item = &Arc<Library>> {
        self.values.iter().flat_map(|value| &value.libraries)
    }

    /// The precedence of a library, which is also its owner's index in `values`; `None` if it is
    /// invisible. Of two libraries with the same name, the lower rank wins.
    fn rank(&self, library: &Library) -> Option<usize> {
        match &library.owner {
            Some(owner) => self.owners.iter().position(|visible| visible == owner),
            None => Some(self.owners.len()),
        }
    }

    /// The visible libraries, by name. Also those that another one hides.
    pub(crate) fn visible(&self) -> Vec<&Arc<Library>> {
        let mut visible: Vec<_> = self.stored().filter(|one| self.rank(one).is_some()).collect();
        visible.sort_by_key(|library| (&library.name, self.rank(library)));
        visible
    }

    /// The libraries whose functions the client calls, by name.
    pub(crate) fn in_effect(&self) -> Vec<&Arc<Library>> {
        let mut visible = self.visible();
        visible.dedup_by_key(|library| &library.name);
        visible
    }

    /// The function with a name.
    pub(crate) fn function(&self, name: &[u8]) -> Option<(&Library, &Function)> {
        let all = self.in_effect().into_iter();
        let all = all.flat_map(|library| library.functions.iter().map(|one| (&**library, one)));
        // Redis ignores the case. Libraries of earlier releases may differ only in that.
        let found = all.filter(|(_, function)| function.name.as_bytes().eq_ignore_ascii_case(name));
        found.min_by_key(|(library, one)| (one.name.as_bytes() != name, self.rank(library)))
    }

    /// Whether the client may read the code of a library, replace it, and delete it.
    pub(crate) fn controls(&self, library: &Library) -> bool {
        self.owner.is_none() || self.owner == library.owner
    }

    /// Adds a library to `all`, which began as [`Self::stored`].
    pub(crate) fn add(
        &self,
        all: &mut Vec<Arc<Library>>,
        new: &Arc<Library>,
        replaces: bool,
    ) -> Result<(), Reply> {
        // A role must not be able to take a name away from those that may write everything.
        let competes = |other: &&Arc<Library>| match self.owner {
            Some(_) => self.rank(other).is_some(),
            None => other.owner.is_none(),
        };
        let names: HashSet<_> = new.functions.iter().map(|function| &function.name).collect();
        for other in all.iter().filter(competes) {
            if other.name == new.name {
                if !replaces {
                    return Err(Reply::Error(format!("ERR Library '{}' already exists", new.name)));
                }
            } else if let Some(same) = other.functions.iter().find(|one| names.contains(&one.name))
            {
                return Err(Reply::Error(format!("ERR Function {} already exists", same.name)));
            }
        }
        all.retain(|other| !(replaces && other.name == new.name && self.controls(other)));
        all.push(Arc::clone(new));
        Ok(())
    }

    /// The operations that replace the stored libraries with `all`. Unchanged values get none.
    pub(crate) fn writes(&self, all: Vec<Arc<Library>>) -> Result<Vec<Operation>, Reply> {
        let mut by_value = vec![BTreeMap::<String, Arc<Library>>::new(); self.values.len()];
        for library in all {
            let at = self.rank(&library).unwrap_or(self.owners.len());
            let first = by_value[at].entry(library.name.clone()).or_insert(Arc::clone(&library));
            // The shared value may still have a library of a role that the client does not see.
            if first.code != library.code || first.owner.is_some() && first.owner != library.owner {
                return Err(Reply::Error(format!(
                    "ERR Library '{}' already exists, and belongs to another role",
                    library.name
                )));
            }
        }
        let mut writes = Vec::new();
        for (value, libraries) in self.values.iter().zip(by_value) {
            let libraries: Vec<_> = libraries.into_values().collect();
            if libraries == value.libraries {
                continue;
            }
            let (key, encoded) = (value.key.clone(), library::encode(&libraries));
            if encoded.len() > MAX_VALUE_BYTES {
                let whose = if key == SHARED_KEY { "all" } else { "this role's" };
                return Err(Reply::Error(format!(
                    "ERR {whose} libraries together would have {} bytes and the limit is \
                     {MAX_VALUE_BYTES}; delete one first",
                    encoded.len()
                )));
            }
            writes.push(match libraries.is_empty() {
                true => Operation::Delete { key, if_version: None, return_previous: false },
                false => plain_set(&key, encoded, Ttl::Never)?,
            });
        }
        Ok(writes)
    }

    /// The keys that were read, with their versions.
    pub(crate) fn versions(&self) -> impl Iterator<Item = (Bytes, u64)> {
        self.values.iter().map(|value| (value.key.clone(), value.version))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_moves_the_library_of_a_role_out_of_the_shared_value() {
        let library = Arc::new(Library::new("old".into(), Some("cart".into()), "code".into()));
        let value = |key: &'static [u8], libraries| {
            Arc::new(StoredLibraries { key: Bytes::from_static(key), version: 1, libraries })
        };
        let catalog = Catalog {
            owner: Some("cart".into()),
            owners: vec!["cart".into()],
            values: vec![value(b"role:cart", vec![]), value(SHARED_KEY, vec![library.clone()])],
            may_be_stale: false,
        };
        assert_eq!(catalog.in_effect(), [&library]);
        let writes = catalog.writes(vec![library]).unwrap();
        let [Operation::Set { key: own, .. }, Operation::Delete { key: shared, .. }] = &writes[..]
        else {
            panic!("{writes:?}")
        };
        assert_eq!([&own[..], shared], [b"role:cart", SHARED_KEY]);
    }
}
