//! Faults of the machine below a node: syncs that fail or hang, a page cache that is lost, and a
//! wrong wall clock.
//!
//! The node's process preloads a small C library (`machine.c`), because only the C library sits
//! between a process and its kernel. The two share a file with these settings.

use std::{
    collections::HashMap,
    env,
    fs::{self, File},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

use super::Node;

/// The places of the fields in the file.
const SYNCS: u64 = 0;
const CLOCK: u64 = 8;
const HITS: u64 = 16;
const COUNTDOWN: u64 = 24;
/// The size of a page, in bytes.
const PAGE: usize = 4096;

/// What happens to syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syncs {
    /// They work.
    Work = 0,
    /// They fail with an I/O error, so the data may be lost.
    Fail = 1,
    /// They wait until this changes again.
    Hang = 2,
}

/// The machine of one node.
#[derive(Debug)]
pub struct Machine {
    settings: File,
    /// What the disk holds while the page cache holds something newer; `machine.c` has the format.
    pages: PathBuf,
}

impl Machine {
    /// Puts a machine below a node, which must not have started yet. The machine has started after
    /// the node's data were written, if there are any.
    pub fn below(node: &mut Node) -> Self {
        let path = node.log.with_extension("machine");
        fs::write(&path, [0; 32]).unwrap();
        let boot = path.with_extension("boot");
        fs::write(&boot, uuid::Uuid::new_v4().to_string()).unwrap();
        let variables = [
            format!("LD_PRELOAD={}", preload()),
            format!("MACHINE={}", path.display()),
            format!("MACHINE_BOOT={}", boot.display()),
        ];
        node.wrapper = std::iter::once("env".to_owned()).chain(variables).collect();
        let settings = File::options().read(true).write(true).open(&path).unwrap();
        Self { settings, pages: path.with_extension("pages") }
    }

    /// Like [`below`](Self::below), with a page cache that [`lose_page_cache`] can drop. Each write
    /// costs several more.
    ///
    /// [`lose_page_cache`]: Self::lose_page_cache
    pub fn with_page_cache(node: &mut Node) -> Self {
        let machine = Self::below(node);
        fs::create_dir(&machine.pages).unwrap();
        node.wrapper.push(format!("MACHINE_PAGES={}", machine.pages.display()));
        machine
    }

    /// Cuts the power of a node that does not run: its files have the content that reached the
    /// disk. Returns how many pages had another content.
    pub fn lose_page_cache(&self, node: &Node) -> usize {
        self.lose_pages(node, || true)
    }

    /// Gives the machine a new boot id.
    pub fn reboot(&self) {
        fs::write(self.pages.with_extension("boot"), uuid::Uuid::new_v4().to_string()).unwrap();
    }

    /// Like [`Self::lose_page_cache`], but asks for each unsynced page whether it is lost.
    pub fn lose_pages(&self, node: &Node, mut is_lost: impl FnMut() -> bool) -> usize {
        assert!(!node.runs());
        let mut files = HashMap::new();
        find_files(&node.data, &mut files);
        let mut lost = 0;
        for entry in fs::read_dir(&self.pages).unwrap() {
            let states = entry.unwrap().path();
            if states.extension().is_none() {
                continue;
            }
            let old = states.with_extension("");
            let inode: u64 = old.file_name().unwrap().to_str().unwrap().parse().unwrap();
            if let Some(path) = files.get(&inode) {
                let (old, file) =
                    (File::open(&old).unwrap(), File::options().write(true).open(path).unwrap());
                let length = file.metadata().unwrap().len();
                for (at, state) in (0..length).step_by(PAGE).zip(fs::read(&states).unwrap()) {
                    if state != 0 && is_lost() {
                        let mut bytes = vec![0; PAGE.min((length - at) as usize)];
                        old.read_exact_at(&mut bytes, at).unwrap();
                        file.write_all_at(&bytes, at).unwrap();
                        lost += 1;
                    }
                }
            }
            fs::remove_file(&states).unwrap();
        }
        lost
    }

    /// Lets one sync fail: the `nth` from now on.
    pub fn fail_sync(&self, nth: i64) {
        self.write(COUNTDOWN, nth);
    }

    /// Changes what happens to syncs from now on.
    pub fn set_syncs(&self, syncs: Syncs) {
        self.write(SYNCS, syncs as i64);
    }

    /// Whether this is what happens to syncs.
    pub fn has_syncs(&self, syncs: Syncs) -> bool {
        self.read(SYNCS) == syncs as i64
    }

    /// Moves the wall clock away from the true time.
    pub fn set_clock(&self, ahead_seconds: i64) {
        self.write(CLOCK, ahead_seconds);
    }

    /// The number of syncs that have failed or hung.
    pub fn hits(&self) -> u64 {
        self.read(HITS).unsigned_abs()
    }

    fn read(&self, at: u64) -> i64 {
        let mut bytes = [0; 8];
        self.settings.read_exact_at(&mut bytes, at).unwrap();
        i64::from_ne_bytes(bytes)
    }

    fn write(&self, at: u64, value: i64) {
        self.settings.write_all_at(&value.to_ne_bytes(), at).unwrap();
    }
}

/// Adds all files below a directory to `found`, by inode.
fn find_files(dir: &Path, found: &mut HashMap<u64, PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let about = entry.metadata().unwrap();
        if about.is_dir() {
            find_files(&entry.path(), found);
        } else {
            found.insert(about.ino(), entry.path());
        }
    }
}

/// The library passes its calls on to that of the simulator, or to `stretch.c`.
fn preload() -> String {
    let machine = env::var("SIM_MACHINE").unwrap_or_else(|_| LIBRARY.display().to_string());
    format!("{machine}:{}", env::var("LD_PRELOAD").unwrap_or_default())
}

/// The compiled library. Test processes that compile it at the same time do not disturb each other.
static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let folder = crate::paths::scratch_dir();
    let (library, new) =
        (folder.join("machine.so"), folder.join(format!("machine-{}.so", std::process::id())));
    let source = crate::repository().join("tests/harness/machine.c");
    let compiled = Command::new("cc")
        .args(["-std=gnu23", "-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o"])
        .args([&new, &source])
        .status();
    assert!(compiled.unwrap().success(), "cc could not compile {source:?}");
    fs::rename(&new, &library).unwrap();
    library
});
