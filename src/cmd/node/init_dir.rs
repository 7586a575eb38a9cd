//! `init-dir`: creates a data directory that belongs to the node's user.
//!
//! This is for hostPath volumes, which the kubelet creates for root and which ignore fsGroup. The
//! command runs as root with only the capability CHOWN. It therefore takes ownership before it
//! changes the mode, and it never reads the directory. Existing content is left alone, because the
//! node created it.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{DirBuilderExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    str::FromStr,
};

use clap::Args;
use rustix::{
    fs::{AtFlags, Gid, Mode, OFlags, Uid, chownat, fstat},
    io::Errno,
};
use serde_json::json;

use crate::cmd::{Failure, Printer};

/// The mode of a data directory: access for the owner only.
const MODE: u32 = 0o700;

/// Create a data directory that belongs to the node's user, in an init container.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Creates the directory if needed, changes its owner, and restricts it to the owner (mode 0700).
Its content is left alone. Symbolic links are rejected. Run it as root; the capability CHOWN is
enough.

Examples:
  larder init-dir /var/lib/larder --owner 65532
  larder init-dir /var/lib/larder --owner 65532:65532")]
pub struct InitDirArgs {
    /// The directory.
    pub dir: PathBuf,
    /// The numeric user id, and the group id if it differs.
    #[arg(long, value_name = "UID[:GID]")]
    pub owner: Owner,
}

/// A numeric user and group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    uid: u32,
    gid: u32,
}

impl FromStr for Owner {
    type Err = String;

    /// Parses `UID` or `UID:GID`. Without a group, its id is the user's.
    fn from_str(text: &str) -> Result<Self, String> {
        let (uid, gid) = text.split_once(':').unwrap_or((text, text));
        // For the kernel, the highest number means "do not change".
        let number = |text: &str| text.parse().ok().filter(|number| *number != u32::MAX);
        match (number(uid), number(gid)) {
            (Some(uid), Some(gid)) => Ok(Self { uid, gid }),
            _ => Err("write numbers, as in 65532 or 65532:65532".into()),
        }
    }
}

/// Runs `init-dir`.
///
/// # Errors
/// If the directory cannot be created or changed, or is not a directory.
pub(crate) fn run(printer: Printer, args: &InitDirArgs) -> Result<(), Failure> {
    let InitDirArgs { dir, owner } = args;
    let changed = prepare(dir, *owner).map_err(|(what, error)| {
        let hint = match error.kind() {
            io::ErrorKind::PermissionDenied => "; run it as root, with the capability CHOWN",
            _ => "",
        };
        Failure::Io { what: format!("{} {what}{hint}", dir.display()), error }
    })?;
    if printer.is_json() {
        let Owner { uid, gid } = owner;
        return printer.json(&json!({ "dir": dir, "uid": uid, "gid": gid, "changed": changed }));
    }
    let what = if changed { "belongs to" } else { "already belongs to" };
    printer.note(&format!("{} {what} {}:{}", dir.display(), owner.uid, owner.gid));
    Ok(())
}

/// Creates or changes the directory. Returns whether anything changed.
fn prepare(dir: &Path, owner: Owner) -> Result<bool, (&'static str, io::Error)> {
    let made = make(dir).map_err(|error| ("cannot be created", error))?;
    let fd = open(dir).map_err(|error| ("cannot be used", error))?;
    let stat = fstat(&fd).map_err(|error| ("cannot be checked", error.into()))?;
    let owned = stat.st_uid == owner.uid && stat.st_gid == owner.gid;
    let closed = stat.st_mode & 0o7777 == MODE;
    if owned && closed {
        return Ok(made);
    }
    if !closed {
        // Without the capability FOWNER, only the owner can change the mode. So take ownership for
        // a moment.
        let me = rustix::process::geteuid();
        if stat.st_uid != me.as_raw() {
            change_owner(&fd, me, Gid::from_raw(stat.st_gid))
                .map_err(|error| ("cannot be taken", error))?;
        }
        restrict_mode(&fd).map_err(|error| ("cannot be restricted to its owner", error))?;
    }
    change_owner(&fd, Uid::from_raw(owner.uid), Gid::from_raw(owner.gid))
        .map_err(|error| ("cannot be given to its owner", error))?;
    Ok(true)
}

/// Creates the directory and its parents. Returns whether it is new.
fn make(dir: &Path) -> io::Result<bool> {
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(MODE).create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        made => made.map(|()| true),
    }
}

/// Opens the directory itself, without read permission and without following links.
fn open(dir: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::open(dir, flags, Mode::empty()).map_err(|error| match error {
        Errno::NOTDIR | Errno::LOOP => io::Error::new(
            io::ErrorKind::NotADirectory,
            "it is a symbolic link or not a directory; name a directory",
        ),
        error => error.into(),
    })
}

fn change_owner(fd: &OwnedFd, uid: Uid, gid: Gid) -> io::Result<()> {
    Ok(chownat(fd, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?)
}

/// Uses /proc, because a descriptor without read permission cannot change the mode.
fn restrict_mode(fd: &OwnedFd) -> io::Result<()> {
    fs::set_permissions(format!("/proc/self/fd/{}", fd.as_raw_fd()), Permissions::from_mode(MODE))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    fn me() -> Owner {
        Owner { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
    }

    /// The owner, group and mode.
    fn facts(path: &Path) -> (u32, u32, u32) {
        let found = fs::metadata(path).unwrap();
        (found.uid(), found.gid(), found.mode() & 0o7777)
    }

    #[test]
    fn owners_are_numbers() {
        assert_eq!("65532".parse(), Ok(Owner { uid: 65532, gid: 65532 }));
        assert_eq!("1000:0".parse(), Ok(Owner { uid: 1000, gid: 0 }));
        for wrong in ["", "larder", "1:", ":1", "-1", "1:2:3", "4294967295"] {
            assert!(wrong.parse::<Owner>().unwrap_err().contains("65532:65532"), "{wrong:?}");
        }
    }

    #[test]
    fn creates_a_private_directory_for_the_owner() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b");
        assert!(prepare(&dir, me()).unwrap());
        assert_eq!(facts(&dir), (me().uid, me().gid, MODE));
        assert!(!prepare(&dir, me()).unwrap(), "it is as it should be");
        fs::set_permissions(&dir, Permissions::from_mode(0o2755)).unwrap();
        assert!(prepare(&dir, me()).unwrap());
        assert_eq!(facts(&dir), (me().uid, me().gid, MODE));
        // Only root can change the owner; others get an error.
        let other = Owner { uid: 65532, gid: 65533 };
        match prepare(&dir, other) {
            Ok(changed) => {
                assert!(changed && me().uid == 0);
                assert_eq!(facts(&dir), (65532, 65533, MODE));
                fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
                assert!(prepare(&dir, other).unwrap());
                assert_eq!(facts(&dir), (65532, 65533, MODE));
            }
            Err((_, error)) => {
                assert!(
                    me().uid != 0 && error.kind() == io::ErrorKind::PermissionDenied,
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn rejects_links_and_files_without_changing_them() {
        let root = tempfile::tempdir().unwrap();
        let (target, link, file) =
            (root.path().join("target"), root.path().join("link"), root.path().join("file"));
        fs::create_dir(&target).unwrap();
        fs::set_permissions(&target, Permissions::from_mode(0o755)).unwrap();
        symlink(&target, &link).unwrap();
        fs::write(&file, "").unwrap();
        for wrong in [&link, &file] {
            let (_, error) = prepare(wrong, me()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::NotADirectory, "{error}");
        }
        assert_eq!(facts(&target).2, 0o755);
    }
}
