//! The identity file. [`IdentityFile`] replaces it atomically at every change.
//!
//! # Format 1
//!
//! Integers are big-endian. A string is a 16-bit length and UTF-8 bytes. A set is a 16-bit count,
//! then the name and incarnation of each founder, ordered by name.
//!
//! | bytes | field |
//! |---|---|
//! | 8 | magic `LRDRIDNT` |
//! | 4 | format |
//! | 16 | incarnation |
//! | 8 | Raft id (derived from the incarnation; checked) |
//! | 1 | pending work: 0 none, 1 erase the previous incarnation's data, 2 adopt a recovered state |
//! | 8 | boot counter |
//! | string | name |
//! | 1 | binding: 0 formatted, 1 promised, 2 bound, 3 left, 4 superseded |
//! | ... | promised: set; bound: cluster id (16), then 1 and set, or 0; others: cluster id (16) |
//! | 4 | CRC32C of all bytes above |

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use uuid::Uuid;

use super::{Binding, ClusterId, FoundingSet, Identity, raft_id};
use crate::{
    Snapshots, adopt, disk,
    error::StoreError,
    files::{self, Decoder, Malformed},
    layout::{self, Format, Stage},
};

const FORMAT: u32 = 1;
const MAGIC: [u8; 8] = *b"LRDRIDNT";
/// The largest identity file, in bytes. A set of founders needs far less.
const MAX_BYTES: u64 = 64 * 1024;
/// The longest member name, in bytes. DNS names have the same limit.
pub const MAX_MEMBER_NAME_BYTES: usize = 253;

/// Unfinished work on the directory. If the node stops before the work is done, the next start
/// completes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pending {
    Nothing = 0,
    /// Remove the data of the previous incarnation.
    Erasing = 1,
    /// Remove the data of the previous incarnation and put a recovered state in its place.
    Adopting = 2,
}

/// The identity file of a data directory, and the lock on that directory. While this value exists,
/// no other node can open the directory, in this process or another.
#[derive(Debug)]
pub struct IdentityFile {
    dir: PathBuf,
    identity: Identity,
    /// Locked until dropped.
    lock: File,
}

/// Identifies the data directory that a node has opened, by the device and inode of its lock file.
#[derive(Debug, Clone)]
pub struct OpenedDir {
    lock: PathBuf,
    device: u64,
    inode: u64,
}

impl OpenedDir {
    /// Whether the path now leads to another directory or to none, for example because a disk was
    /// mounted over the open one.
    pub fn is_replaced(&self) -> bool {
        match fs::metadata(&self.lock) {
            Ok(found) => (found.dev(), found.ino()) != (self.device, self.inode),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

impl IdentityFile {
    /// Opens the data directory of the member `name`, or formats an empty directory.
    ///
    /// `fresh` is a random UUID, which becomes the incarnation of a newly formatted directory. The
    /// boot counter is incremented and durable when this returns.
    ///
    /// # Errors
    /// The directory is in use, belongs to another member, has a newer format or is damaged. Or it
    /// holds a log or snapshots but no identity.
    pub fn open_or_format(
        dir: &Path,
        name: &str,
        fresh: Uuid,
    ) -> Result<(Self, Identity), StoreError> {
        check_name(name)?;
        files::create_dir(dir)?;
        let lock = lock(dir)?;
        disk::make_room(dir);
        // A killed process may have left a new name only in memory. The work below relies on it.
        files::sync_dir(dir)?;
        let path = layout::identity(dir);
        let (mut identity, pending) = match files::read_small(&path, MAX_BYTES)? {
            Some(bytes) => decode(&path, &bytes)?,
            None => {
                let format = Format::read(dir)?;
                if format.is_some_and(|f| f.stage == Stage::Ready) {
                    return Err(without_identity(&path, &layout::format(dir)));
                }
                if let Some(leftover) = layout::leftover(dir)? {
                    return Err(without_identity(&path, &leftover));
                }
                Format { stage: Stage::Creating, incarnation: fresh }.write(dir)?;
                (new(name, fresh), Pending::Nothing)
            }
        };
        if identity.name != name {
            let (dir, recorded, asked) = (dir.to_owned(), identity.name, name.to_owned());
            return Err(StoreError::OtherName { dir, recorded, asked });
        }
        match pending {
            // A recovered state that was prepared but never adopted is outdated by now.
            Pending::Nothing => adopt::discard(dir)?,
            Pending::Erasing => {
                layout::erase(dir)?;
                Format { stage: Stage::Creating, incarnation: identity.incarnation }.write(dir)?;
            }
            Pending::Adopting => adopt::finish(dir, &identity)?,
        }
        identity.boot_counter += 1;
        let file = Self { dir: dir.to_owned(), identity: identity.clone(), lock };
        file.write(Pending::Nothing)?;
        adopt::discard(dir)?;
        Ok((file, identity))
    }

    /// Formats the data directory as a new member with the incarnation `fresh`, and erases any
    /// previous member. For nodes that keep no data between starts.
    ///
    /// Removes only Larder's own files, and nothing at all if the directory may belong to another
    /// program.
    ///
    /// # Errors
    /// The directory is in use, or its content is not Larder's. I/O errors.
    pub fn format_anew(
        dir: &Path,
        name: &str,
        fresh: Uuid,
    ) -> Result<(Self, Identity), StoreError> {
        check_name(name)?;
        files::create_dir(dir)?;
        let lock = lock(dir)?;
        let path = layout::identity(dir);
        match files::read_small(&path, MAX_BYTES)? {
            Some(bytes) if bytes.starts_with(&MAGIC) => {}
            Some(_) => {
                return Err(StoreError::damaged(&path, "its content is not an identity record"));
            }
            // Another program may have created a directory called `log`.
            None => {
                if let Some(leftover) = layout::leftover(dir)? {
                    return Err(without_identity(&path, &leftover));
                }
            }
        }
        let mut file = Self { dir: dir.to_owned(), identity: new(name, fresh), lock };
        let identity = file.reformat(fresh)?;
        Ok((file, identity))
    }

    /// Reads the identity without the lock. `None` if the directory has none.
    pub(crate) fn read(dir: &Path) -> Result<Option<Identity>, StoreError> {
        let path = layout::identity(dir);
        let bytes = files::read_small(&path, MAX_BYTES)?;
        bytes.map(|bytes| Ok(decode(&path, &bytes)?.0)).transpose()
    }

    /// The identity, as stored on disk.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Identifies the open data directory, so that the node can notice its replacement.
    ///
    /// # Errors
    /// I/O errors.
    pub fn place(&self) -> Result<OpenedDir, StoreError> {
        let lock = layout::lock(&self.dir);
        let opened = self.lock.metadata().map_err(StoreError::io("inspect", &lock))?;
        Ok(OpenedDir { lock, device: opened.dev(), inode: opened.ino() })
    }

    /// Stores a new binding durably.
    ///
    /// # Errors
    /// I/O errors. The file then holds either the previous or the new binding, and the node must
    /// stop.
    pub fn save(&mut self, binding: Binding) -> Result<(), StoreError> {
        self.identity.binding = binding;
        self.write(Pending::Nothing)
    }

    /// Turns the directory into a new, unbound member with the incarnation `fresh` (a random UUID)
    /// and removes log, vote and snapshots. The log must be closed.
    ///
    /// The new identity is written first, marked as erasing. From then on no node can act under the
    /// previous identity, and a start after a crash completes the erasure. In the opposite order, a
    /// crash could leave the previous identity without its vote.
    ///
    /// # Errors
    /// I/O errors. The next start completes the work.
    pub fn reformat(&mut self, fresh: Uuid) -> Result<Identity, StoreError> {
        self.identity = Identity { boot_counter: 1, ..new(&self.identity.name, fresh) };
        self.write(Pending::Erasing)?;
        layout::erase(&self.dir)?;
        Format { stage: Stage::Creating, incarnation: fresh }.write(&self.dir)?;
        self.write(Pending::Nothing)?;
        Ok(self.identity.clone())
    }

    /// Prepares a place for a recovered state, written as a snapshot of the incarnation `fresh` (a
    /// random UUID). [`Self::adopt`] activates it later. The current member's data stays untouched.
    ///
    /// # Errors
    /// I/O errors.
    pub fn begin_adoption(&self, fresh: Uuid, group: u32) -> Result<Snapshots, StoreError> {
        adopt::begin(&self.dir, fresh, group)
    }

    /// Turns the directory into a new member of `cluster` that starts from the prepared state with
    /// an empty log. The log must be closed.
    ///
    /// The change is atomic: after a crash, the next start finds either the previous member or the
    /// new one.
    ///
    /// # Errors
    /// The prepared state is missing, damaged or belongs to another incarnation or cluster; then
    /// nothing has changed. I/O errors, after which the next start completes the work if it had
    /// begun.
    pub fn adopt(&mut self, fresh: Uuid, cluster: ClusterId) -> Result<Identity, StoreError> {
        adopt::prepared(&self.dir, fresh, cluster)?;
        let identity = self.write_adopting(fresh, cluster)?;
        adopt::finish(&self.dir, &identity)?;
        self.write(Pending::Nothing)?;
        adopt::discard(&self.dir)?;
        Ok(identity)
    }

    /// Replaces the identity by that of the new member, marked as adopting.
    pub(crate) fn write_adopting(
        &mut self,
        fresh: Uuid,
        cluster: ClusterId,
    ) -> Result<Identity, StoreError> {
        let binding = Binding::Bound { cluster, founders: None };
        self.identity = Identity { boot_counter: 1, binding, ..new(&self.identity.name, fresh) };
        self.write(Pending::Adopting)?;
        Ok(self.identity.clone())
    }

    /// Whether the identity in `dir` is readable, and is not that of an adoption by `fresh`.
    pub(crate) fn contradicts_adoption(dir: &Path, fresh: Uuid) -> bool {
        let path = layout::identity(dir);
        let found = fs::read(&path).ok().and_then(|bytes| decode(&path, &bytes).ok());
        found.is_some_and(|(identity, pending)| {
            identity.incarnation != fresh || !matches!(pending, Pending::Adopting)
        })
    }

    fn write(&self, pending: Pending) -> Result<(), StoreError> {
        files::replace(&layout::identity(&self.dir), &encode(&self.identity, pending))
    }
}

fn check_name(name: &str) -> Result<(), StoreError> {
    match name.len() {
        1..=MAX_MEMBER_NAME_BYTES => Ok(()),
        length => Err(StoreError::TooLarge(format!(
            "a member's name must have 1 to {MAX_MEMBER_NAME_BYTES} bytes, not {length}"
        ))),
    }
}

fn new(name: &str, incarnation: Uuid) -> Identity {
    Identity { incarnation, name: name.to_owned(), boot_counter: 0, binding: Binding::Formatted }
}

fn without_identity(path: &Path, found: &Path) -> StoreError {
    StoreError::Missing { path: path.to_owned(), why: format!("{} exists", found.display()) }
}

fn lock(dir: &Path) -> Result<File, StoreError> {
    let path = layout::lock(dir);
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(StoreError::io("open", &path))?;
    files::lock(&file, &path, dir)?;
    Ok(file)
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&(text.len() as u16).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

fn put_set(out: &mut Vec<u8>, set: &FoundingSet) {
    out.extend_from_slice(&(set.0.len() as u16).to_be_bytes());
    for (name, incarnation) in &set.0 {
        put_string(out, name);
        out.extend_from_slice(incarnation.as_bytes());
    }
}

fn encode(identity: &Identity, pending: Pending) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&FORMAT.to_be_bytes());
    out.extend_from_slice(identity.incarnation.as_bytes());
    out.extend_from_slice(&identity.raft_id().to_be_bytes());
    out.push(pending as u8);
    out.extend_from_slice(&identity.boot_counter.to_be_bytes());
    put_string(&mut out, &identity.name);
    match &identity.binding {
        Binding::Formatted => out.push(0),
        Binding::Promised(set) => {
            out.push(1);
            put_set(&mut out, set);
        }
        Binding::Bound { cluster, founders } => {
            out.push(2);
            out.extend_from_slice(&cluster.0);
            out.push(founders.is_some().into());
            if let Some(set) = founders {
                put_set(&mut out, set);
            }
        }
        Binding::Left { cluster } => {
            out.push(3);
            out.extend_from_slice(&cluster.0);
        }
        Binding::Superseded { cluster } => {
            out.push(4);
            out.extend_from_slice(&cluster.0);
        }
    }
    let checksum = crc32c::crc32c(&out);
    out.extend_from_slice(&checksum.to_be_bytes());
    out
}

fn take_string(decoder: &mut Decoder<'_>) -> Result<String, Malformed> {
    let length = decoder.u16()?.into();
    std::str::from_utf8(decoder.bytes(length)?).map(Into::into).map_err(|_| Malformed)
}

fn take_set(decoder: &mut Decoder<'_>) -> Result<FoundingSet, Malformed> {
    let count = decoder.u16()?;
    let mut set = FoundingSet::default();
    for _ in 0..count {
        let name = take_string(decoder)?;
        set.0.insert(name, Uuid::from_bytes(decoder.array()?));
    }
    if set.0.len() == usize::from(count) { Ok(set) } else { Err(Malformed) }
}

fn take_binding(decoder: &mut Decoder<'_>) -> Result<Binding, Malformed> {
    Ok(match decoder.u8()? {
        0 => Binding::Formatted,
        1 => Binding::Promised(take_set(decoder)?),
        2 => {
            let cluster = ClusterId(decoder.array()?);
            let founders = if decoder.flag()? { Some(take_set(decoder)?) } else { None };
            Binding::Bound { cluster, founders }
        }
        3 => Binding::Left { cluster: ClusterId(decoder.array()?) },
        4 => Binding::Superseded { cluster: ClusterId(decoder.array()?) },
        _ => return Err(Malformed),
    })
}

/// Decodes the identity and its pending work.
fn decode(path: &Path, bytes: &[u8]) -> Result<(Identity, Pending), StoreError> {
    // The inner error is the number of a newer format.
    let parse = || -> Result<Result<(Identity, Pending), u32>, Malformed> {
        let (body, checksum) = bytes.split_last_chunk::<4>().ok_or(Malformed)?;
        let mut decoder = Decoder::new(body);
        if decoder.array()? != MAGIC {
            return Err(Malformed);
        }
        let format = decoder.u32()?;
        if format > FORMAT {
            return Ok(Err(format));
        }
        if u32::from_be_bytes(*checksum) != crc32c::crc32c(body) {
            return Err(Malformed);
        }
        let incarnation = Uuid::from_bytes(decoder.array()?);
        if decoder.u64()? != raft_id(incarnation) {
            return Err(Malformed);
        }
        let pending = match decoder.u8()? {
            0 => Pending::Nothing,
            1 => Pending::Erasing,
            2 => Pending::Adopting,
            _ => return Err(Malformed),
        };
        let boot_counter = decoder.u64()?;
        let name = take_string(&mut decoder)?;
        let binding = take_binding(&mut decoder)?;
        decoder.end()?;
        Ok(Ok((Identity { incarnation, name, boot_counter, binding }, pending)))
    };
    match parse() {
        Ok(Ok(found)) => Ok(found),
        Ok(Err(found)) => {
            Err(StoreError::NewerFormat { path: path.to_owned(), found, known: FORMAT })
        }
        Err(Malformed) => Err(StoreError::damaged(path, "its content is not an identity record")),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::log::{Log, LogOptions, VoteRecord};

    fn uuid(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn set() -> FoundingSet {
        FoundingSet(
            [("0".into(), uuid(0x10)), ("1".into(), uuid(0x11)), ("2".into(), uuid(0x12))].into(),
        )
    }

    fn bindings() -> [Binding; 6] {
        let cluster = set().cluster_id();
        [
            Binding::Formatted,
            Binding::Promised(set()),
            Binding::Bound { cluster, founders: Some(set()) },
            Binding::Bound { cluster, founders: None },
            Binding::Left { cluster },
            Binding::Superseded { cluster },
        ]
    }

    #[test]
    fn every_binding_survives_a_restart_and_the_boot_counter_rises() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("deep/data");
        let mut last = None;
        for (boot, binding) in (1..).zip(bindings()) {
            let (mut file, identity) =
                IdentityFile::open_or_format(&dir, "1", uuid(boot.into())).unwrap();
            assert_eq!((identity.boot_counter, identity.incarnation), (boot, uuid(1)));
            assert_eq!(last.unwrap_or(Binding::Formatted), identity.binding);
            file.save(binding.clone()).unwrap();
            last = Some(binding);
        }
    }

    #[test]
    fn the_golden_file_of_format_1_still_reads_and_is_still_written() {
        let golden = include_bytes!("golden-v1.bin");
        let identity = Identity {
            incarnation: uuid(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
            name: "1".into(),
            boot_counter: 7,
            binding: Binding::Bound { cluster: set().cluster_id(), founders: Some(set()) },
        };
        let encoded = encode(&identity, Pending::Nothing);
        assert_eq!(decode(Path::new("golden"), golden).unwrap(), (identity, Pending::Nothing));
        assert_eq!(encoded, golden);
    }

    #[test]
    fn damage_at_any_byte_and_any_truncation_is_an_error() {
        for binding in bindings() {
            let bytes = encode(
                &Identity { binding, boot_counter: 3, ..new("2", uuid(5)) },
                Pending::Adopting,
            );
            for at in 0..bytes.len() {
                assert!(decode(Path::new("x"), &bytes[..at]).is_err(), "cut at {at}");
                let mut damaged = bytes.clone();
                damaged[at] ^= 0x40;
                let error = decode(Path::new("x"), &damaged).unwrap_err();
                let newer = matches!(error, StoreError::NewerFormat { .. });
                assert!(newer == (8..12).contains(&at), "byte {at}: {error}");
            }
        }
    }

    #[test]
    fn another_name_is_refused_with_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        drop(IdentityFile::open_or_format(dir.path(), "0", uuid(1)).unwrap());
        let error = IdentityFile::open_or_format(dir.path(), "2", uuid(2)).unwrap_err();
        assert!(matches!(&error, StoreError::OtherName { .. }));
        assert!(error.to_string().contains("belongs to node 0"), "{error}");
    }

    #[test]
    fn format_anew_removes_the_previous_member() {
        let dir = tempfile::tempdir().unwrap();
        for (boot, name) in (1..).zip(["0", "0", "1"]) {
            let (mut file, identity) =
                IdentityFile::format_anew(dir.path(), name, uuid(boot)).unwrap();
            assert_eq!((identity.incarnation, identity.name.as_str()), (uuid(boot), name));
            assert_eq!((identity.boot_counter, &identity.binding), (1, &Binding::Formatted));
            assert_eq!(layout::leftover(dir.path()).unwrap(), None);
            let (log, recovered) = Log::open(LogOptions::new(dir.path(), uuid(boot))).unwrap();
            assert_eq!((log.last(), recovered.vote), (None, None));
            let (done, saved) = std::sync::mpsc::channel();
            log.save_vote(
                VoteRecord { term: 1, node: 1, committed: false },
                Box::new(move |r| drop(done.send(r))),
            );
            saved.recv().unwrap().unwrap();
            fs::create_dir_all(dir.path().join("snapshots")).unwrap();
            fs::write(dir.path().join("snapshots/x"), "x").unwrap();
            file.save(Binding::Promised(set())).unwrap();
            let error = IdentityFile::format_anew(dir.path(), name, uuid(9)).unwrap_err();
            assert!(matches!(error, StoreError::InUse { .. }), "{error}");
        }
    }

    #[test]
    fn format_anew_keeps_files_that_may_belong_to_another_program() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        fs::write(dir.path().join("log/syslog"), "x").unwrap();
        let error = IdentityFile::format_anew(dir.path(), "0", uuid(1)).unwrap_err();
        assert!(matches!(error, StoreError::Missing { .. }), "{error}");
        fs::write(dir.path().join("identity"), "not ours").unwrap();
        let error = IdentityFile::format_anew(dir.path(), "0", uuid(1)).unwrap_err();
        assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
        assert!(dir.path().join("log/syslog").exists());
    }

    #[test]
    fn a_directory_in_use_cannot_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let first = IdentityFile::open_or_format(dir.path(), "0", uuid(1)).unwrap();
        let error = IdentityFile::open_or_format(dir.path(), "0", uuid(2)).unwrap_err();
        assert!(error.to_string().contains("another process uses the data directory"), "{error}");
        drop(first);
        assert_eq!(
            IdentityFile::open_or_format(dir.path(), "0", uuid(2)).unwrap().1.boot_counter,
            2
        );
    }

    #[test]
    fn a_log_without_an_identity_is_refused_and_left_alone() {
        for name in ["vote", "mark", "log"] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join(name)).unwrap();
            let error = IdentityFile::open_or_format(dir.path(), "0", uuid(1)).unwrap_err();
            assert!(matches!(error, StoreError::Missing { .. }), "{error}");
            assert!(dir.path().join(name).exists());
        }
        let dir = tempfile::tempdir().unwrap();
        drop(IdentityFile::open_or_format(dir.path(), "0", uuid(1)).unwrap());
        drop(Log::open(LogOptions::new(dir.path(), uuid(1))).unwrap());
        fs::remove_file(dir.path().join("identity")).unwrap();
        let error = IdentityFile::open_or_format(dir.path(), "0", uuid(2)).unwrap_err();
        assert!(matches!(error, StoreError::Missing { .. }), "{error}");
    }

    #[test]
    fn an_identity_whose_log_is_gone_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(IdentityFile::open_or_format(dir.path(), "0", uuid(1)).unwrap());
        drop(Log::open(LogOptions::new(dir.path(), uuid(1))).unwrap());
        for name in ["format", "vote", "mark", "log"] {
            let copy = tempfile::tempdir().unwrap();
            crate::log::tests::copy_dir(dir.path(), copy.path());
            files::remove(&copy.path().join(name)).unwrap();
            drop(IdentityFile::open_or_format(copy.path(), "0", uuid(2)).unwrap());
            let error = Log::open(LogOptions::new(copy.path(), uuid(1))).err().unwrap();
            assert!(matches!(error, StoreError::Missing { .. }), "{name}: {error}");
        }
    }

    #[test]
    fn reformatting_survives_a_crash_at_each_step() {
        let make = || {
            let dir = tempfile::tempdir().unwrap();
            let (file, _) = IdentityFile::open_or_format(dir.path(), "0", uuid(1)).unwrap();
            drop(Log::open(LogOptions::new(dir.path(), uuid(1))).unwrap());
            fs::create_dir(dir.path().join("snapshots")).unwrap();
            fs::write(dir.path().join("snapshots/x"), "x").unwrap();
            (dir, file)
        };
        // Step 0 writes only the new identity. Steps 1 to 4 each erase one more file.
        for steps in 0..=4 {
            let (dir, file) = make();
            let identity = Identity { boot_counter: 1, ..new("0", uuid(2)) };
            files::replace(&layout::identity(dir.path()), &encode(&identity, Pending::Erasing))
                .unwrap();
            for name in ["log", "snapshots", "mark", "vote"].iter().take(steps) {
                files::remove(&dir.path().join(name)).unwrap();
            }
            drop(file);
            let (_file, identity) = IdentityFile::open_or_format(dir.path(), "0", uuid(3)).unwrap();
            assert_eq!((identity.incarnation, &identity.binding), (uuid(2), &Binding::Formatted));
            assert_eq!(layout::leftover(dir.path()).unwrap(), None);
            let (_log, recovered) = Log::open(LogOptions::new(dir.path(), uuid(2))).unwrap();
            assert_eq!(recovered.vote, None);
        }
        let (dir, mut file) = make();
        let identity = file.reformat(uuid(9)).unwrap();
        assert_eq!((identity.incarnation, identity.boot_counter), (uuid(9), 1));
        assert_eq!(layout::leftover(dir.path()).unwrap(), None);
        drop(Log::open(LogOptions::new(dir.path(), uuid(9))).unwrap());
    }
}
