//! `backup --from-dir`: makes a backup of a data directory in this process.

use std::{
    io::{self, Write},
    path::Path,
};

use super::{backup::BackupArgs, backup_target::Target};
use crate::{
    backup::{BackupError, BackupSection, Decoder, End, Head},
    cmd::{
        Failure, Printer,
        progress::{Progress, Unit, size},
    },
    raft::replay,
    service::FrozenState,
};

/// Replays the directory's snapshot and log, and writes the resulting state as a backup. The caller
/// must finish the returned target.
pub(super) async fn write(
    printer: Printer,
    dir: &Path,
    args: &BackupArgs,
) -> Result<(Target, Head, End), Failure> {
    let (dir, before_revision) = (dir.to_owned(), args.before_revision);
    let mut target = Target::open(&args.file)?;
    let read = tokio::task::spawn_blocking(move || {
        let mut progress = Progress::new(printer, Unit::Bytes, None, 0);
        replay(&dir, before_revision, |bytes| {
            progress.set(bytes, "read");
            Ok(())
        })
    });
    let replayed = read.await.map_err(|error| Failure::Input(error.to_string()))?;
    let replayed = replayed.map_err(|error| Failure::Input(error.to_string()))?;
    let state = FrozenState::of_node(replayed, true);
    let head = state.head.clone();
    let progress = Progress::new(printer, Unit::Keys, Some(head.keys), 0);
    let (decoder, failure) = (Decoder::default(), None);
    let mut out =
        VerifyingWriter { target: &mut target, decoder, progress, keys: 0, bytes: 0, failure };
    let written = state.write(&mut out, |_| {});
    out.failure.map_or(Ok(()), Err)?;
    written?;
    let end = out.decoder.finish().map_err(broken)?;
    Ok((target, head, end))
}

/// Refuses a backup file inside the data directory.
pub(super) fn check_outside(dir: &Path, file: &Path) -> Result<(), Failure> {
    // The file need not exist yet, so its nearest existing ancestor is compared.
    let beside = std::path::absolute(file).ok().filter(|_| file != Path::new("-"));
    let place = beside.and_then(|file| file.ancestors().find_map(|one| one.canonicalize().ok()));
    match place.zip(dir.canonicalize().ok()) {
        Some((place, dir)) if place.starts_with(&dir) && dir.join("identity").exists() => {
            Err(Failure::Usage(format!(
                "{} is in the data directory, which must not change; write the backup elsewhere",
                file.display()
            )))
        }
        _ => Ok(()),
    }
}

fn broken(error: BackupError) -> Failure {
    Failure::Input(format!("the directory gives no backup: {error}"))
}

/// A writer that passes a backup to the target, and decodes it to verify it and to count its keys.
struct VerifyingWriter<'a> {
    target: &'a mut Target,
    decoder: Decoder,
    progress: Progress,
    keys: u64,
    bytes: u64,
    /// Why the last write failed. `Write` can return only an `io::Error`.
    failure: Option<Failure>,
}

impl VerifyingWriter<'_> {
    fn push(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.target.write(bytes)?;
        self.decoder.push(bytes);
        while let Some(part) = self.decoder.next_part().map_err(broken)? {
            if let BackupSection::Keys(some) = part {
                self.keys += some.count;
            }
        }
        self.bytes += bytes.len() as u64;
        self.progress.set(self.keys, format!("{} written", size(self.bytes)));
        Ok(())
    }
}

impl Write for VerifyingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.failure = self.push(bytes).err();
        self.failure.is_none().then_some(bytes.len()).ok_or(io::ErrorKind::Other.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
