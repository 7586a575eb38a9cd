//! Lets a test pause apply, as a large command or a lack of memory does.
//!
//! A node with debug assertions looks into the directory `$SIM_PAUSES` before each entry. It waits
//! while that has the file `apply`, and waits with the state's lock while it has the file `lock`.
//! It writes `begun` into the file.

use std::{fs::File, io::Write, path::PathBuf, sync::LazyLock, time::Duration};

use crate::admission::event_loop::blocking_guests;

const POLL: Duration = Duration::from_millis(20);

static DIRECTORY: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("SIM_PAUSES").map(Into::into));

/// Takes the pauses that the test asks for.
pub(super) async fn take<G>(lock: impl FnOnce() -> G) {
    while is_on("apply") {
        tokio::time::sleep(POLL).await;
    }
    if is_on("lock") {
        blocking_guests(|| {
            let _guard = lock();
            while is_on("lock") {
                std::thread::sleep(POLL);
            }
        });
    }
}

fn is_on(name: &str) -> bool {
    cfg!(debug_assertions)
        && DIRECTORY.as_ref().is_some_and(|directory| {
            let file = File::options().write(true).open(directory.join(name));
            file.and_then(|mut file| file.write_all(b"begun")).is_ok()
        })
}
