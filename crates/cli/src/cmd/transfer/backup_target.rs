//! Where a backup is written: a file that appears only once it is complete, or a pipe.

use std::{
    fs::{self, File},
    io::{self, IsTerminal, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use crate::{
    cmd::Failure,
    store::SteadyFile,
    time::{Clock, SystemClock},
};

/// What the names of backups in a directory begin with.
const PREFIX: &str = "larder-";
/// What they end with.
pub(super) const SUFFIX: &str = ".backup";
/// The suffix of a backup's file name while it is being written.
pub(super) const UNFINISHED: &str = ".unfinished";

/// The open destination of a backup.
pub(crate) enum Target {
    /// Standard output, a named pipe or a device.
    Pipe {
        out: Box<dyn Write>,
        name: String,
        /// Whether anything was written.
        begun: bool,
    },
    /// A file under a temporary name. `path` is its final name, and is empty after `finish`.
    File { file: SteadyFile, temporary: PathBuf, path: PathBuf },
}

impl Target {
    /// Opens the target. In a directory, the file is named by the time.
    ///
    /// # Errors
    /// If it cannot be created, or another backup is written there.
    pub(crate) fn open(path: &Path) -> Result<Self, Failure> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                return Err(Failure::Usage(
                    "a backup is not text: name a file, or send standard output to a pipe".into(),
                ));
            }
            let out = Box::new(io::stdout());
            return Ok(Self::Pipe { out, name: "standard output".into(), begun: false });
        }
        let path = match fs::metadata(path) {
            Ok(about) if about.is_dir() => {
                // They may take the space that this backup needs. It may fit even if they stay.
                let _ = remove_unfinished(path);
                unused_name(path)
            }
            Ok(about) if !about.is_file() => {
                let out = File::options().write(true).open(path).map_err(|e| failed(path, e))?;
                let name = path.display().to_string();
                return Ok(Self::Pipe { out: Box::new(out), name, begun: false });
            }
            _ => path.to_owned(),
        };
        let mut temporary = path.clone().into_os_string();
        temporary.push(UNFINISHED);
        let temporary = PathBuf::from(temporary);
        let file = create(&temporary).map_err(|error| failed(&temporary, error))?;
        Ok(Self::File { file: SteadyFile::new(file), temporary, path })
    }

    /// Adds bytes.
    ///
    /// # Errors
    /// If writing fails. An earlier backup with this name is unchanged.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        match self {
            Self::Pipe { out, name, begun } => {
                *begun = true;
                out.write_all(bytes).map_err(|error| Failure::Io {
                    what: format!("the backup is not complete: cannot write to {name}"),
                    error,
                })
            }
            Self::File { file, path, .. } => {
                file.write_all(bytes).map_err(|error| failed(path, error))
            }
        }
    }

    /// Prepares for another attempt. Returns false if that is impossible.
    ///
    /// # Errors
    /// If the file cannot be emptied.
    pub(crate) fn restart(&mut self) -> Result<bool, Failure> {
        match self {
            Self::Pipe { begun, .. } => Ok(!*begun),
            Self::File { file, path, .. } => {
                file.restart().map(|()| true).map_err(|error| failed(path, error))
            }
        }
    }

    /// Makes the complete backup appear, so that it outlives a power cut. Returns its path; `None`
    /// for a pipe.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn finish(mut self) -> Result<Option<PathBuf>, Failure> {
        match &mut self {
            Self::Pipe { out, name, .. } => out.flush().map(|()| None).map_err(|error| {
                let what = format!("the backup is not complete: cannot write to {name}");
                Failure::Io { what, error }
            }),
            Self::File { file, temporary, path } => {
                let finish = || {
                    file.finish()?;
                    fs::rename(&*temporary, &*path)?;
                    ignore_unsupported(File::open(directory(path))?.sync_all())
                };
                finish().map_err(|error| failed(path, error))?;
                Ok(Some(std::mem::take(path)))
            }
        }
    }
}

impl Drop for Target {
    /// Removes an unfinished file. After a crash, the next backup to the same place does.
    fn drop(&mut self) {
        if let Self::File { temporary, path, .. } = self
            && !path.as_os_str().is_empty()
        {
            let _ = fs::remove_file(temporary);
        }
    }
}

/// Removes the unfinished files of a directory's interrupted backups.
///
/// # Errors
/// If the directory cannot be read, or such a file cannot be removed.
fn remove_unfinished(directory: &Path) -> io::Result<()> {
    let is_unfinished = |name: &str| name.strip_suffix(UNFINISHED).is_some_and(is_named_by_time);
    files_named(directory, is_unfinished)?.iter().try_for_each(|path| remove_abandoned(path))
}

/// The backups of a directory that are named by their time, the oldest first.
///
/// # Errors
/// If the directory cannot be read.
pub(super) fn finished_backups(directory: &Path) -> io::Result<Vec<PathBuf>> {
    files_named(directory, is_named_by_time)
}

/// The files of a directory whose names are wanted, in the order of their names.
pub(super) fn files_named(
    directory: &Path,
    is_wanted: fn(&str) -> bool,
) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        if name.to_str().is_some_and(is_wanted) {
            paths.push(directory.join(name));
        }
    }
    paths.sort();
    Ok(paths)
}

/// Ignores the error of a filesystem that cannot sync a directory, such as a Windows share.
fn ignore_unsupported(synced: io::Result<()>) -> io::Result<()> {
    match synced {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) =>
        {
            Ok(())
        }
        synced => synced,
    }
}

fn directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

fn failed(path: &Path, error: io::Error) -> Failure {
    let advice = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free disk space or choose another path, and run the command again"
        }
        io::ErrorKind::NotFound => "; create the directory first",
        _ => "",
    };
    let error = io::Error::new(error.kind(), format!("{error}{advice}"));
    Failure::Io { what: format!("no backup was made: cannot write {}", path.display()), error }
}

/// Creates an empty file that only this process writes to.
fn create(path: &Path) -> io::Result<File> {
    loop {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        // Some network filesystems have no locks.
        if flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            let why = "another backup is being written there; wait until it ends";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
        // Another process may have finished, and given the file its final name.
        let (opened, named) = (file.metadata()?, fs::metadata(path));
        if named.is_ok_and(|named| (named.dev(), named.ino()) == (opened.dev(), opened.ino())) {
            file.set_len(0)?;
            return Ok(file);
        }
    }
}

/// Removes an unfinished file that no process writes to.
fn remove_abandoned(path: &Path) -> io::Result<()> {
    // NFS locks only files that are open for writing.
    let file = match File::options().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// The path for a backup that is made now. If an earlier backup has it, that of a later second.
fn unused_name(directory: &Path) -> PathBuf {
    let mut time = Duration::from_millis(SystemClock::new().wall().0.max(0).unsigned_abs());
    while directory.join(name_of(time)).exists() {
        time += Duration::from_secs(1);
    }
    directory.join(name_of(time))
}

/// The name of a backup that was made this long after 1970. Colons are not allowed everywhere.
fn name_of(since_1970: Duration) -> String {
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + since_1970).to_string();
    format!("{PREFIX}{}{SUFFIX}", time.replace(':', "-"))
}

pub(super) fn is_named_by_time(name: &str) -> bool {
    let time = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(SUFFIX));
    time.and_then(|time| time.split_once('T')).is_some_and(|(date, time)| {
        humantime::parse_rfc3339(&format!("{date}T{}", time.replace('-', ":"))).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_appears_only_once_it_is_complete() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("b");
        fs::write(&path, "before").unwrap();
        let mut target = Target::open(&path).unwrap();
        target.write(b"half").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"before");
        assert!(Target::open(&path).is_err_and(|e| e.to_string().contains("another backup")));
        drop(target);
        assert_eq!(names(directory.path()), ["b"]);
        let mut target = Target::open(&path).unwrap();
        target.write(b"first attempt").unwrap();
        assert!(target.restart().unwrap());
        target.write(b"whole").unwrap();
        assert_eq!(target.finish().unwrap().as_deref(), Some(&*path));
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(names(directory.path()), ["b"]);
    }

    #[test]
    fn backups_of_the_same_second_have_different_names() {
        let directory = tempfile::tempdir().unwrap();
        (0..3).for_each(|_| drop(Target::open(directory.path()).unwrap().finish().unwrap()));
        assert_eq!(finished_backups(directory.path()).unwrap().len(), 3);
    }

    #[test]
    fn a_directory_that_cannot_be_synced_still_has_the_backup() {
        let error = |errno: Errno| ignore_unsupported(Err(errno.into()));
        assert!(error(Errno::INVAL).is_ok() && error(Errno::OPNOTSUPP).is_ok());
        assert!(error(Errno::IO).is_err() && error(Errno::NOSPC).is_err());
    }

    #[test]
    fn only_files_that_are_named_by_their_time_count_as_backups() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str| fs::write(directory.path().join(name), "").unwrap();
        let backups: Vec<_> =
            (1..=4).map(|day| name_of(Duration::from_secs(day * 86400))).collect();
        assert_eq!(backups[0], "larder-1970-01-02T00-00-00Z.backup");
        backups.iter().for_each(|name| write(name));
        write(&format!("{}{UNFINISHED}", backups[0]));
        let others = ["larder-mine.backup", "larder-1970-01-01T00-00-00Z.backup.gz", "notes"];
        others.iter().for_each(|name| write(name));
        let paths: Vec<_> = backups.iter().map(|name| directory.path().join(name)).collect();
        assert_eq!(finished_backups(directory.path()).unwrap(), paths);
        remove_unfinished(directory.path()).unwrap();
        let mut left: Vec<&str> = backups.iter().map(String::as_str).chain(others).collect();
        left.sort_unstable();
        assert_eq!(names(directory.path()), left);
    }
}
