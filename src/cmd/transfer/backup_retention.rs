//! `backup --keep`: which backups of a directory are removed.
//!
//! A schedule goes on after a cluster has lost its data, and soon all recent backups are of the new
//! cluster. The last backup of an earlier cluster may be the only copy of its data, so it stays.
//! An empty backup never displaces one with keys.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{backup_source::Source, backup_target::finished_backups};
use crate::{
    backup::Head,
    cmd::{Failure, Printer},
};

/// The most backups of earlier clusters that stay in addition to the newest ones.
const EARLIER_CLUSTERS: usize = 3;

/// Removes the old backups of a directory, and returns their number. `made` is the new backup.
///
/// # Errors
/// If the directory cannot be read, or a file cannot be removed.
pub(super) fn remove_old(
    printer: Printer,
    directory: &Path,
    made: &Path,
    keep: usize,
) -> Result<usize, Failure> {
    let failed = |error: io::Error| Failure::Io {
        what: format!("cannot remove old backups from {}", directory.display()),
        error,
    };
    let mut paths = finished_backups(directory).map_err(failed)?;
    // A wrong clock may have given later names to earlier backups.
    paths.sort_by_key(|path| path == made);
    let mut backups: Vec<(PathBuf, Option<Head>)> = Vec::new();
    for path in paths.into_iter().rev() {
        match Source::open(&path).and_then(|mut source| source.head()) {
            Err(unread @ Failure::Io { .. }) => printer.warn(&format!("{unread}; the file stays")),
            head => backups.push((path, head.ok())),
        }
    }
    let heads: Vec<_> = backups.iter().map(|(_, head)| head.as_ref()).collect();
    let (spared, mut removed) = (last_of_earlier_clusters(&heads, keep), 0);
    for (index, (path, _)) in backups.iter().enumerate().skip(keep) {
        if spared.contains(&index) {
            printer.warn(&format!(
                "kept {}, the last backup before the cluster was emptied, or it or a shard was \
                 replaced; restore it if keys are missing, or else delete it",
                path.display()
            ));
        } else {
            fs::remove_file(path).map_err(failed)?;
            removed += 1;
        }
    }
    Ok(removed)
}

/// The indexes of the backups that stay although they are not among the first `keep`. `heads` begin
/// with the newest backup, and a damaged one has none.
fn last_of_earlier_clusters(heads: &[Option<&Head>], keep: usize) -> Vec<usize> {
    let is_last = |index: &usize| {
        heads[*index].is_some_and(|head| {
            let mut newer = heads[..*index].iter().flatten();
            head.keys > 0 && !newer.any(|newer| newer.keys > 0 && newer.is_of_same_cluster(head))
        })
    };
    (keep..heads.len()).filter(is_last).take(EARLIER_CLUSTERS).collect()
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
            let spared = last_of_earlier_clusters(&Vec::from_iter(left.iter().map(Some)), 2);
            let stays = |(index, _): &(usize, Head)| *index < 2 || spared.contains(index);
            left = left.into_iter().enumerate().filter(stays).map(|(_, head)| head).collect();
        }
        left.iter().rev().map(|head| head.revision).collect()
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
