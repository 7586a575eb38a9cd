//! `backup --keep`: which backups of a directory are removed.
//!
//! A schedule goes on after a cluster has lost its data, and soon all recent backups are of the new
//! cluster. The last backup of an earlier cluster may be the only copy of its data, so it stays.
//! An empty or damaged backup never displaces one with keys.

use std::{
    cmp::Reverse,
    fmt::Display,
    fs, io,
    path::{Path, PathBuf},
};

use super::{backup_source::Source, backup_target::finished_backups};
use crate::{
    backup::{BackupSection, Head, KeyspaceHead},
    cmd::{Failure, Printer},
    service::{FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE},
};

/// The most backups of earlier clusters that stay in addition to the newest ones.
const EARLIER_CLUSTERS: usize = 3;

/// Removes the old backups of a directory, and returns their number. `made` is the new backup,
/// if it has been written.
///
/// # Errors
/// If the directory cannot be read, or a file cannot be removed.
pub(super) fn remove_old(
    printer: Printer,
    directory: &Path,
    made: Option<&Path>,
    keep: usize,
) -> Result<usize, Failure> {
    let failed = |error: io::Error| Failure::Io {
        what: format!("cannot remove old backups from {}", directory.display()),
        error,
    };
    let mut paths = finished_backups(directory).map_err(failed)?;
    // The new backup counts as the newest, even if a wrong clock gave later names to earlier ones.
    paths.sort_by_key(|path| Some(&**path) == made);
    // The newest first. A damaged backup has no head.
    let mut backups: Vec<(PathBuf, Option<Head>)> = Vec::new();
    for path in paths.into_iter().rev() {
        let newest = backups.first().and_then(|(_, head)| head.as_ref());
        let is_trusted =
            |head: &Head| Some(&*path) == made || newest.is_some_and(|it| succeeds(it, head));
        match usable_head(&path, is_trusted) {
            Err(unread @ Failure::Io { .. }) => printer.warn(&format!("{unread}; the file stays")),
            head => backups.push((path, head.ok())),
        }
    }
    let heads: Vec<_> =
        backups.iter().map(|(path, head)| (path.display(), head.as_ref())).collect();
    let old = expired(printer, &heads, keep);
    old.iter().try_for_each(|index| fs::remove_file(&backups[*index].0)).map_err(failed)?;
    Ok(old.len())
}

/// The indexes of the backups to remove. `backups` has the name and the head of each, and begins
/// with the newest. A damaged one has no head.
pub(super) fn expired(
    printer: Printer,
    backups: &[(impl Display, Option<&Head>)],
    keep: usize,
) -> Vec<usize> {
    let heads: Vec<_> = backups.iter().map(|(_, head)| *head).collect();
    let (last, mut old) = (last_of_earlier_clusters(&heads, keep), Vec::new());
    for (index, (name, _)) in backups.iter().enumerate().skip(keep) {
        let what = format!(
            "{name}, the last backup before the cluster was emptied, or it or a shard was replaced"
        );
        match last.iter().position(|one| *one == index) {
            Some(..EARLIER_CLUSTERS) => {
                printer.warn(&format!(
                    "kept {what}; restore it if keys are missing, or else delete it"
                ));
                continue;
            }
            Some(_) => printer.warn(&format!(
                "removing {what}; only {EARLIER_CLUSTERS} such backups stay, the newest and the largest"
            )),
            None => {}
        }
        old.push(index);
    }
    old
}

/// Reads the head of a backup. Its `keys` is 0 if the backup has only scripts and functions.
/// Verifies the whole file, but stops at the first data if the head `is_trusted`: the backup is the
/// new one, or the new one succeeds it.
pub(super) fn usable_head(
    path: &Path,
    is_trusted: impl Fn(&Head) -> bool,
) -> Result<Head, Failure> {
    let mut source = Source::open(path)?;
    let head = source.head()?;
    let (is_trusted, mut has_data) = (is_trusted(&head), false);
    while !(is_trusted && has_data)
        && let Some(BackupSection::Keys(keys)) = source.next()?
    {
        // Applications load their scripts as soon as they connect, so an empty cluster has some.
        let is_data =
            |of: &KeyspaceHead| ![SCRIPTS_KEYSPACE, FUNCTIONS_KEYSPACE].contains(&&*of.name);
        has_data |= head.keyspaces.get(keys.keyspace).is_some_and(is_data);
    }
    Ok(if has_data { head } else { Head { keys: 0, ..head } })
}

/// Whether a newer backup makes an older one unnecessary.
fn succeeds(newer: &Head, older: &Head) -> bool {
    newer.keys > 0 && newer.is_of_same_cluster(older)
}

/// The indexes, from `keep` on, of the backups that have keys and that no newer backup succeeds.
/// The newest of them comes first, and the others follow by descending number of keys. `heads`
/// begins with the newest backup, and has `None` for a damaged one.
fn last_of_earlier_clusters(heads: &[Option<&Head>], keep: usize) -> Vec<usize> {
    let is_last = |index: &usize| {
        heads[*index].is_some_and(|head| {
            head.keys > 0 && !heads[..*index].iter().flatten().any(|newer| succeeds(newer, head))
        })
    };
    let mut last: Vec<_> = (keep..heads.len()).filter(is_last).collect();
    if let Some(older) = last.get_mut(1..) {
        older.sort_by_key(|index| Reverse(heads[*index].map(|head| head.keys)));
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a schedule with `--keep 2`. Each letter is a backup of that cluster, and a capital one
    /// has keys. Returns the positions of the backups that are left.
    fn left_after(schedule: &str) -> Vec<u64> {
        let mut left = Vec::<Head>::new();
        for (revision, letter) in (0..).zip(schedule.chars()) {
            let (cluster_id, keys) =
                (letter.to_lowercase().collect(), letter.is_uppercase().into());
            left.insert(0, Head { cluster_id, revision, keys, ..Head::default() });
            let mut spared = last_of_earlier_clusters(&Vec::from_iter(left.iter().map(Some)), 2);
            spared.truncate(EARLIER_CLUSTERS);
            let stays = |(index, _): &(usize, Head)| *index < 2 || spared.contains(index);
            left = left.into_iter().enumerate().filter(stays).map(|(_, head)| head).collect();
        }
        left.iter().rev().map(|head| head.revision).collect()
    }

    #[test]
    fn the_newest_and_the_largest_earlier_clusters_come_first() {
        let of =
            |(id, keys): (u8, u64)| Head { cluster_id: id.to_string(), keys, ..Head::default() };
        let heads: Vec<_> = (0..).zip([0, 5, 1, 9, 7]).map(of).collect();
        let heads: Vec<_> = heads.iter().map(Some).collect();
        assert_eq!(last_of_earlier_clusters(&heads, 1), [1, 3, 4, 2]);
    }

    #[test]
    fn the_last_backups_of_a_few_earlier_clusters_stay() {
        assert_eq!(left_after("AAAAA"), [3, 4]);
        assert_eq!(left_after("AAAbbBBB"), [2, 6, 7]);
        assert_eq!(left_after("AAbcdefgg"), [1, 7, 8], "empty clusters displace nothing");
        assert_eq!(left_after("AAaaa"), [1, 3, 4], "a flush");
        assert_eq!(left_after("AAabb"), [1, 3, 4], "a flush, and a new cluster");
        assert_eq!(left_after("ABCDEFF"), [2, 3, 4, 5, 6], "the bound");
        assert_eq!(left_after("ABABAAA"), [3, 5, 6], "two clusters share the directory");
    }
}
