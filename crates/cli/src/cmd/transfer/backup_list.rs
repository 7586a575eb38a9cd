//! `select-backups`: chooses among the backups in an object store, by a list of their names.
//!
//! rclone lists, copies and deletes the objects, and no shell connects it to this program. So the
//! list and the choice are files. A *labelled* name has all that the choice depends on:
//! `larder-TIME.CLUSTER.rREVISION.kKEYS.backup`.

use std::{
    fmt::Display,
    fs,
    path::{Path, PathBuf},
};

use clap::Args;

use super::{
    backup_retention::{expired, usable_head},
    backup_target::{SUFFIX, files_named, is_named_by_time},
    restore_once,
};
use crate::{
    backup::Head,
    client::Client,
    cmd::{Failure, Printer, output::count},
    state::LOST_REVISIONS,
};

/// Choose among the backups in an object store.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The Jobs of the Helm chart run this between two calls of rclone.

Examples:
  larder select-backups listed chosen --keep 7    those that larder backup --keep would remove
  larder select-backups listed chosen             the newest with keys, for larder restore --once")]
pub struct SelectBackupsArgs {
    /// The file with the names of the objects, one on each line.
    pub list: PathBuf,
    /// The file to which the chosen names are written.
    pub chosen: PathBuf,
    /// Choose the backups to remove, so that this many stay. Connects to no node.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub keep: Option<u64>,
    /// With --keep: the directory with the new backup, which counts as the newest.
    #[arg(long, value_name = "DIR", requires = "keep")]
    pub made: Option<PathBuf>,
    /// Choose this backup for the restore, and not the newest.
    #[arg(long, value_name = "NAME", conflicts_with = "keep")]
    pub name: Option<String>,
}

/// Runs `select-backups`.
pub(crate) async fn run(
    client: impl FnOnce() -> Result<Client, Failure>,
    printer: Printer,
    args: SelectBackupsArgs,
) -> Result<(), Failure> {
    let list = fs::read_to_string(&args.list).map_err(failed("read", &args.list))?;
    let names: Vec<_> = list.lines().map(str::trim).collect();
    // The newest first.
    let mut backups: Vec<_> = names.iter().filter_map(|it| Some((*it, head_in(it)?))).collect();
    backups.sort_by(|one, other| other.0.cmp(one.0));
    let chosen = if let Some(keep) = args.keep {
        // A wrong clock may have given later names to earlier backups.
        backups
            .sort_by_key(|(name, _)| !args.made.as_ref().is_some_and(|it| it.join(name).exists()));
        let heads: Vec<_> = backups.iter().map(|(name, head)| (*name, Some(head))).collect();
        let old = expired(printer, &heads, usize::try_from(keep).unwrap_or(usize::MAX));
        old.into_iter().map(|index| backups[index].0).collect()
    } else if restore_once::is_done(&client()?).await? {
        printer.note("the cluster has been restored already");
        Vec::new()
    } else {
        let found = match args.name.as_deref() {
            Some(name) => names.contains(&name).then_some(name),
            None => {
                let mut with_keys = backups.iter().filter(|(_, head)| head.keys > 0).cloned();
                with_keys.next().map(|newest| unless_after_loss(newest, with_keys)).transpose()?
            }
        };
        vec![found.ok_or_else(|| {
            let what = args.name.as_deref().unwrap_or("with keys");
            let all: String = backups.iter().flat_map(|(name, _)| ["\n  ", name]).collect();
            Failure::NotFound(format!(
                "the object store has no backup {what}; check the path, or name one of its \
                 backups:{all}"
            ))
        })?]
    };
    chosen.iter().for_each(|name| printer.note(&format!("chose {name}")));
    let text: String = chosen.iter().flat_map(|name| [name, "\n"]).collect();
    fs::write(&args.chosen, text).map_err(failed("write", &args.chosen))
}

fn failed(verb: &str, path: &Path) -> impl FnOnce(std::io::Error) -> Failure {
    let what = format!("cannot {verb} {}", path.display());
    |error| Failure::Io { what, error }
}

/// Gives a backup that is named by its time the labelled name, and returns its new path.
pub(super) fn label(path: &Path) -> Result<PathBuf, Failure> {
    let Head { cluster_id, revision, keys, .. } = usable_head(path, |_| true)?;
    let labelled = path.with_extension(format!("{cluster_id}.r{revision}.k{keys}{SUFFIX}"));
    fs::rename(path, &labelled).map_err(failed("rename", path))?;
    Ok(labelled)
}

/// What a labelled name says of its backup.
fn head_in(name: &str) -> Option<Head> {
    let parts: Vec<_> = name.strip_suffix(SUFFIX)?.split('.').collect();
    let [time, cluster_id, revision, keys] = parts[..] else { return None };
    is_named_by_time(&format!("{time}{SUFFIX}")).then_some(Head {
        cluster_id: cluster_id.to_owned(),
        revision: revision.strip_prefix('r')?.parse().ok()?,
        keys: keys.strip_prefix('k')?.parse().ok()?,
        ..Head::default()
    })
}

/// Returns the name of the newest backup, unless it seems to have been made after a loss of data:
/// its cluster has fewer keys than the one before it, and is not known to be restored from that.
/// The loss of a shard also begins another cluster. `older` begins with the newest.
fn unless_after_loss<N: Display>(
    (name, newest): (N, Head),
    mut older: impl Iterator<Item = (N, Head)>,
) -> Result<N, Failure> {
    let is_restored_from = |head: &Head| {
        head.cluster_id != newest.cluster_id
            && newest.revision >= head.revision.saturating_add(LOST_REVISIONS)
    };
    match older.find(|(_, head)| !head.is_of_same_cluster(&newest)) {
        Some((before, head)) if newest.keys < head.keys && !is_restored_from(&head) => {
            Err(Failure::Usage(format!(
                "nothing was restored, because the newest backup may have been made after the \
                 loss: {name} has {}, and {before}, from before it, has {}; name the one that \
                 you want (in the chart: restore.backup)",
                count(newest.keys, "key"),
                head.keys
            )))
        }
        _ => Ok(name),
    }
}

/// The newest intact backup with keys in a directory, whether its name is labelled or not.
pub(super) fn newest(printer: Printer, directory: &Path) -> Result<PathBuf, Failure> {
    let is_backup = |name: &str| is_named_by_time(name) || head_in(name).is_some();
    let mut paths = files_named(directory, is_backup).map_err(failed("read", directory))?;
    while let Some(path) = paths.pop() {
        match usable_head(&path, |_| false) {
            Ok(head) if head.keys > 0 => {
                let older = paths
                    .iter()
                    .rev()
                    .filter_map(|path| Some((path.display(), usable_head(path, |_| true).ok()?)));
                let older = older.filter(|(_, head)| head.keys > 0);
                unless_after_loss((path.display(), head), older)?;
                return Ok(path);
            }
            Ok(_) => printer.warn(&format!("passing over {}, which has no keys", path.display())),
            Err(unread @ Failure::Io { .. }) => return Err(unread),
            Err(damaged) => printer.warn(&format!("passing over {damaged}")),
        }
    }
    Err(Failure::NotFound(format!(
        "{} has no intact backup with keys; check the directory, or name a file",
        directory.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_labelled_names_are_backups() {
        let head = head_in("larder-2027-01-02T03-00-00Z.5f1c.r42.k7.backup").unwrap();
        assert_eq!((&*head.cluster_id, head.revision, head.keys), ("5f1c", 42, 7));
        for other in ["/", "larder-2027-01-02T03-00-00Z.backup", "mine.5f1c.r42.k7.backup"] {
            assert_eq!(head_in(other), None, "{other}");
        }
    }
}
