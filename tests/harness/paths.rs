//! The binary under test, and the directory for its files.
//!
//! Cargo passes these paths only to the test binaries. So this crate derives them from the path of
//! the running one, which is `TARGET/PROFILE/build/PACKAGE/HASH/out/NAME`.

use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

/// Names a release build that replaces the binary of the test profile.
const BINARY_VARIABLE: &str = "LARDER_BIN";

fn profile_dir() -> PathBuf {
    env::current_exe().unwrap().ancestors().nth(5).unwrap().to_owned()
}

/// The root of the clone in which the test runs. A path from compile time would make each clone
/// compile all tests again.
pub fn repository() -> &'static Path {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| {
        let here = env::current_dir().unwrap();
        let root = here.ancestors().find(|dir| dir.join("tests/harness").is_dir());
        root.expect("a test runs in a directory of the repository").to_owned()
    });
    &ROOT
}

/// The `larder` binary.
pub(crate) fn binary() -> PathBuf {
    env::var_os(BINARY_VARIABLE).map_or_else(|| profile_dir().join("larder"), PathBuf::from)
}

/// Whether the binary under test is a release build, which allows larger workloads in the same
/// time.
pub fn released() -> bool {
    env::var_os(BINARY_VARIABLE).is_some()
}

/// The directory of the simulation in which this test runs, if any.
pub(crate) fn simulation_dir() -> Option<PathBuf> {
    env::var_os("SIM_DIR").map(PathBuf::from)
}

/// `TARGET/tmp`. Unlike `/tmp`, it is rarely in memory, where a sync does nothing.
pub(crate) fn scratch_dir() -> PathBuf {
    let dir = simulation_dir().unwrap_or_else(|| profile_dir().with_file_name("tmp"));
    fs::create_dir_all(&dir).unwrap();
    dir
}
